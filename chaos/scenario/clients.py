"""The clients of a scenario's load: how they trace operations, and how they compete for locks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from chaos.backends.protocols import Api, Emitter, NoResponse, NotSent
from scheduler.errors import CommandRejected, LockBusy
from skerry.base.errors import OutcomeUnknown, SkerryError
from skerry.lock_client import RELEASE_SERIAL, Lock, lock_path

CALL_S: Final = 4.0
ATTEMPT_S: Final = 3.0
PAUSE_S: Final = 0.2
LOCK_TTL_S: Final = 5.0
HOLD_S: Final = 0.2

Complete = Callable[[str, dict[str, Any], str], None]
"""Traces the end of an attempt, given its phase, value and error code."""


class Client:
    """A client that is pinned to one replica."""

    def __init__(self, side: str, replica: str, trace: Emitter) -> None:
        self.name = f"client-{replica}"
        self.side = side
        self.replica = replica
        self._trace = trace

    def invoke(self, id: str, op: str, key: str, *, retry: bool = False, **value: Any) -> Complete:
        """Trace the start of an attempt, and return the function that traces its end."""
        fields: dict[str, Any] = {"id": id, "op": op, "key": key}
        fields |= {"client": self.name, "side": self.side, "replica": self.replica} | ({"retry": True} if retry else {})
        clock = asyncio.get_running_loop().time
        sent_s = clock()
        self._trace.emit("op", ph="invoke", value=value, **fields)

        def complete(phase: str, result: dict[str, Any], code: str) -> None:
            latency_ms = round(1000 * (clock() - sent_s), 3)
            self._trace.emit("op", ph=phase, value=result, code=code, latency_ms=latency_ms, **fields)

        return complete


class LockClient:
    """Acquire, hold and release one lock in a loop, with the production lock client.

    A ``release`` is invoked when the client stops relying on the lock, even if the reason is that its lease expired.

    Args:
        number: Which of the run's locks to compete for.
        wait_s: How long to wait for the lock each time.
    """

    def __init__(self, client: Client, api: Api, run: str, number: int, wait_s: float) -> None:
        self._client = client
        self._caller = RetryingCaller(api, [client.replica])
        self._name = f"{run}-{number}"
        self._id = f"{run}.{client.replica}.lock{number}"
        self._wait_s = wait_s

    async def run(self, stop: asyncio.Event) -> None:
        """Compete for the lock until `stop` is set."""
        clock, turn = asyncio.get_running_loop().time, 0
        while not stop.is_set():
            turn += 1
            lock = Lock(
                self._caller.call,
                self._name,
                ttl_s=LOCK_TTL_S,
                wait_s=self._wait_s,
                client=self._client.name,
                now_ns=lambda: int(clock() * 1e9),
            )
            try:
                await self._use(lock, f"{self._id}.{turn}")
            finally:
                lock.stop_renewing()
            await asyncio.sleep(PAUSE_S)

    async def _use(self, lock: Lock, id: str) -> None:
        key = f"lock/{self._name}"
        complete = self._client.invoke(f"{id}.acquire", "acquire", key)
        try:
            await lock.acquire()
        except SkerryError as error:
            complete("fail" if isinstance(error, LockBusy) else "info", {}, error.code)
            return
        token = int(lock.token.partition(":")[2])
        complete("ok", {"token": token}, "")
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLD_S):
                await lock.wait_expiring(0)
        complete = self._client.invoke(f"{id}.release", "release", key, token=token)
        body = {"session": lock.session, "serial": RELEASE_SERIAL}
        try:
            await self._caller.call("POST", f"{lock_path(self._name)}/release", body)
        except SkerryError as error:  # the session may have expired, which released the lock at an unknown time
            complete("info", {"token": token}, error.code)
        else:
            complete("ok", {"token": token, "done": True}, "")
            await lock.release()


class RetryingCaller:
    """Retry a request on each of `replicas` in turn, like the production client."""

    def __init__(self, api: Api, replicas: Sequence[str], first: int = 0) -> None:
        self._api = api
        self._replicas = replicas
        self._turn = first

    async def call(
        self, method: str, path: str, body: dict[str, Any], /, *, extra_s: float = 0.0, timeout_s: float | None = None
    ) -> dict[str, Any]:
        """Send a request and return the response body. Raise SkerryError if it is rejected or times out."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + (timeout_s or CALL_S) + extra_s
        while (left_s := deadline - clock()) > 0:
            replica = self._replicas[self._turn % len(self._replicas)]
            try:
                response = await self._api.request(replica, path, body=body, timeout_s=min(left_s, ATTEMPT_S + extra_s))
            except (NotSent, NoResponse):
                self._turn += 1
                if self._turn % len(self._replicas) == 0:
                    await asyncio.sleep(PAUSE_S)  # avoid spinning when every replica refuses connections
                continue
            document: dict[str, Any] = response.document
            if response.status < 400:
                return document
            if not document["retryable"]:
                raise CommandRejected(document["code"], document["detail"], document["hint"])
            self._turn += 1
            await asyncio.sleep(PAUSE_S)
        raise OutcomeUnknown(f"no replica completed {path} in time")
