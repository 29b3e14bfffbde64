"""Clients that compete for locks. The fuzzer shares `RecordedLock` and `RetryingCaller` with the scenarios."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from chaos.backends.protocols import Api, NoResponse, NotSent
from chaos.history.recorder import Complete, Recorder
from cluster.errors import OutcomeUnknown, SkerryError
from scheduler.errors import CommandRejected, LockBusy
from scheduler.lock_client import RELEASE_SERIAL, Lock, lock_path

CALL_S: Final = 4.0
ATTEMPT_S: Final = 3.0
PAUSE_S: Final = 0.2
LOCK_TTL_S: Final = 5.0
HOLD_S: Final = 0.2


class RecordedLock:
    """One use of a lock through the production lock client, with its operations recorded.

    A ``release`` is invoked when the client stops relying on the lock, even if the reason is that its lease expired.

    Args:
        name: The name of the lock.
        id: Identifies this use in the history.
    """

    def __init__(
        self,
        recorder: Recorder,
        caller: RetryingCaller,
        name: str,
        id: str,
        *,
        ttl_s: float,
        wait_s: float,
        now_ns: Callable[[], int],
    ) -> None:
        self.lock = Lock(caller.call, name, ttl_s=ttl_s, wait_s=wait_s, client=recorder.client, now_ns=now_ns)
        self.token = (0, 0)
        """The fencing token as (generation, index), once the lock is acquired."""
        self._recorder = recorder
        self._name = name
        self._id = id

    async def acquire(self) -> bool:
        """Wait for the lock, and return whether it was granted."""
        complete = self._invoke("acquire")
        try:
            await self.lock.acquire()
        except SkerryError as error:  # after any other error, the client may have held the lock briefly
            complete("fail" if isinstance(error, LockBusy) else "info", {}, error.code)
            return False
        generation, _, index = self.lock.token.partition(":")
        self.token = int(generation), int(index)
        complete("ok", {"token": self.token[1]}, "")
        return True

    async def hold(self, seconds: float) -> None:
        """Wait for this long, or until the lease runs out."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.lock.wait_expiring(0)

    async def release(self, caller: RetryingCaller) -> bool:
        """Release the lock but keep the session. Return whether the release is confirmed."""
        token, had_lease = self.token[1], bool(self.lock.left_s)
        complete = self._invoke("release", token=token)
        try:
            await self.request(caller, "release", RELEASE_SERIAL)
        except SkerryError as error:
            # If the lease had already run out, the lock may have been released at any time before this call.
            is_definite = had_lease and error.code == "lock-not-held"
            complete("ok" if is_definite else "info", {"token": token, "done": False}, error.code)
            return False
        complete("ok", {"token": token, "done": True}, "")
        return True

    def abandon(self) -> None:
        """Record a release without sending one. The session may stay open a little longer."""
        complete = self._invoke("release", token=self.token[1])
        complete("info", {"token": self.token[1]}, "")

    async def request(self, caller: RetryingCaller, action: str, serial: int) -> None:
        """Send a request in the lock's session, without recording it."""
        await caller.call("POST", f"{lock_path(self._name)}/{action}", {"session": self.lock.session, "serial": serial})

    def _invoke(self, op: str, **value: Any) -> Complete:
        return self._recorder.invoke(f"{self._id}.{op}", op, f"lock/{self._name}", **value)


class LockClient:
    """Acquire, hold and release one lock in a loop.

    Args:
        number: Which of the run's locks to compete for.
        wait_s: How long to wait for the lock each time.
    """

    def __init__(self, recorder: Recorder, api: Api, run: str, number: int, wait_s: float) -> None:
        self._recorder = recorder
        self._caller = RetryingCaller(api, [recorder.replica])
        self._name = f"{run}-{number}"
        self._id = f"{run}.{recorder.replica}.lock{number}"
        self._wait_s = wait_s

    async def run(self, stop: asyncio.Event) -> None:
        """Compete for the lock until `stop` is set."""
        clock, turn = asyncio.get_running_loop().time, 0
        while not stop.is_set():
            turn += 1
            use = RecordedLock(
                self._recorder,
                self._caller,
                self._name,
                f"{self._id}.{turn}",
                ttl_s=LOCK_TTL_S,
                wait_s=self._wait_s,
                now_ns=lambda: int(clock() * 1e9),
            )
            try:
                if await use.acquire():
                    await use.hold(HOLD_S)
                    if await use.release(self._caller):
                        await use.lock.release()
            finally:
                use.lock.stop_renewing()
            await asyncio.sleep(PAUSE_S)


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
