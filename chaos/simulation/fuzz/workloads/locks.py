"""Clients that compete for a distributed lock, using the production lock client, and record a history.

Clients also write to a fenced store, sometimes long after another client has taken the lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from chaos.backends.protocols import Api, Emitter
from chaos.history.recorder import Recorder
from chaos.scenario.clients import PAUSE_S, RecordedLock, RetryingCaller
from chaos.simulation.effects import Token
from chaos.simulation.fuzz.plan import LockUse
from cluster.errors import SkerryError
from scheduler.lock_client import ACQUIRE_SERIAL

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
        recorded = RecordedLock(
            Recorder(self._trace, use.name),
            self._caller(use),
            use.lock,
            use.name,
            ttl_s=use.ttl_ms / 1000,
            wait_s=use.wait_ms / 1000,
            now_ns=self._now_ns,
        )
        if not await recorded.acquire():
            return
        lock, token = recorded.lock, recorded.token
        self._write(use, token)
        if use.end == "vanish":
            lock.stop_renewing()
            await lock.wait_expiring(0)
        else:
            await recorded.hold(use.hold_ms / 1000)
        if lock.left_s:
            self._write(use, token)
            await self._release(use, recorded)
        else:
            recorded.abandon()
        await asyncio.sleep(LATE_S)
        self._write(use, token)
        if use.end != "vanish":
            await lock.release()

    async def _release(self, use: LockUse, recorded: RecordedLock) -> None:
        """Release the lock. For ``repeat``, also send a redundant release and a late duplicate of the acquire."""
        caller = self._caller(use)
        await recorded.release(caller)
        if use.end == "repeat":
            for action, serial, after_s in (
                ("release", REDUNDANT_RELEASE, PAUSE_S),
                ("acquire", ACQUIRE_SERIAL, LATE_S),
            ):
                await asyncio.sleep(after_s)
                with suppress(SkerryError):  # checkers detect any wrong effect from the trace
                    await recorded.request(caller, action, serial)

    def _caller(self, use: LockUse) -> RetryingCaller:
        return RetryingCaller(self._api, self._api.replicas, self._api.replicas.index(use.replica))

    def _write(self, use: LockUse, token: Token) -> None:
        """Write to the fenced store, which rejects tokens lower than the highest it has seen."""
        accepted = token >= self._store.get(use.lock, (0, 0))
        if accepted:
            self._store[use.lock] = token
        self._trace.emit("lock", do="write", lock=use.lock, client=use.name, token=token, accepted=accepted)
