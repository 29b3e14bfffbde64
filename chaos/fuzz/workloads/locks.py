"""Clients that compete for a distributed lock, using the production lock client, and record a history.

A ``release`` operation is invoked when a client finishes with the lock or learns that it has lost it. Clients also
write to a fenced store, sometimes long after another client has taken the lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from chaos.backends.protocols import Api, Emitter
from chaos.fuzz.plan import LockUse
from chaos.scenario.clients import PAUSE_S, RetryingCaller
from chaos.sim.effects import Token
from skerry.base.errors import SkerryError
from skerry.lock_client import ACQUIRE_SERIAL, RELEASE_SERIAL, Lock, lock_path

LATE_S: Final = 1.6
"""Delay of duplicate requests and stale writes."""
REDUNDANT_RELEASE: Final = 3
"""Serial number of a redundant second release."""


class LockWorkload:
    """Run the planned lock clients.

    Args:
        uses: The planned uses, sorted by start time.
        now_ns: The clients' clock.
    """

    def __init__(self, uses: tuple[LockUse, ...], api: Api, trace: Emitter, now_ns: Callable[[], int]) -> None:
        self._uses = uses
        self._api = api
        self._trace = trace
        self._now_ns = now_ns
        self._store: dict[str, Token] = {}

    async def run(self) -> None:
        """Start each client at its planned time, and wait for all of them."""
        clock = asyncio.get_running_loop().time
        start = clock()
        async with asyncio.TaskGroup() as group:
            for use in self._uses:
                await asyncio.sleep(start + use.at_ms / 1000 - clock())
                group.create_task(self._run_client(use))

    async def _run_client(self, use: LockUse) -> None:
        """Run one client: acquire, write, release and then attempt a stale write."""
        lock = Lock(
            self._caller(use).call,
            use.lock,
            ttl_s=use.ttl_ms / 1000,
            wait_s=use.wait_ms / 1000,
            client=use.name,
            now_ns=self._now_ns,
        )
        self._emit_op(use, "acquire", "invoke")
        try:
            await lock.acquire()
        except SkerryError as error:  # it may have held the lock briefly and released it
            self._emit_op(use, "acquire", "info", code=error.code)
            self._record_lost(use, 0)
            return
        token = _parse_token(lock.token)
        self._emit_op(use, "acquire", "ok", token=token[1])
        self._write(use, token)
        if use.end == "vanish":
            lock.stop_renewing()
            await lock.wait_expiring(0)
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(use.hold_ms / 1000):
                    await lock.wait_expiring(0)
        if lock.left_s:
            self._write(use, token)
            await self._release(use, lock, token)
        else:
            self._record_lost(use, token[1])
        await asyncio.sleep(LATE_S)
        self._write(use, token)
        if use.end != "vanish":
            await lock.release()

    async def _release(self, use: LockUse, lock: Lock, token: Token) -> None:
        """Release the lock. For ``repeat``, also send a redundant release and a late duplicate of the acquire."""
        self._emit_op(use, "release", "invoke", token=token[1])
        path, session = lock_path(use.lock), {"session": lock.session}
        caller = self._caller(use)
        try:
            await caller.call("POST", f"{path}/release", {**session, "serial": RELEASE_SERIAL})
        except SkerryError as error:
            not_held = error.code == "lock-not-held"
            self._emit_op(use, "release", "ok" if not_held else "info", token=token[1], done=False, code=error.code)
        else:
            self._emit_op(use, "release", "ok", token=token[1], done=True)
        if use.end == "repeat":
            for action, serial, after_s in (
                ("release", REDUNDANT_RELEASE, PAUSE_S),
                ("acquire", ACQUIRE_SERIAL, LATE_S),
            ):
                await asyncio.sleep(after_s)
                try:
                    await caller.call("POST", f"{path}/{action}", {**session, "serial": serial})
                except SkerryError:
                    continue  # checkers detect any wrong effect from the trace

    def _caller(self, use: LockUse) -> RetryingCaller:
        return RetryingCaller(self._api, self._api.replicas, self._api.replicas.index(use.replica))

    def _record_lost(self, use: LockUse, token: int) -> None:
        """Record an unconfirmed release. The session may stay open a little longer."""
        for phase in ("invoke", "info"):
            self._emit_op(use, "release", phase, token=token)

    def _emit_op(self, use: LockUse, op: str, phase: str, *, code: str = "", **value: Any) -> None:
        self._trace.emit(
            "op",
            ph=phase,
            op=op,
            id=f"{use.name}.{op}",
            client=use.name,
            key=f"lock/{use.lock}",
            value=value,
            code=code,
        )

    def _write(self, use: LockUse, token: Token) -> None:
        """Write to the fenced store, which rejects tokens lower than the highest it has seen."""
        accepted = token >= self._store.get(use.lock, (0, 0))
        if accepted:
            self._store[use.lock] = token
        self._trace.emit("lock", do="write", lock=use.lock, client=use.name, token=token, accepted=accepted)


def _parse_token(token: str) -> Token:
    generation, _, index = token.partition(":")
    return int(generation), int(index)
