"""Keep the log's tail empty, so that an upgrade has nothing to replay: take a snapshot when idle, and at shutdown."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from cluster.errors import SkerryError
from cluster.runtime.clock import Wakeup
from raft.node.driver import Driver
from raft.node.telemetry import ConsistencyStatus
from scheduler.replication import snapshot_policy
from scheduler.replication.state_machine import RaftStateMachine

IDLE_S: Final = 5.0
SNAPSHOT_S: Final = 3.0
"""How long a shutdown waits for its snapshot. Docker kills a container 10 s after asking it to stop."""


class IdleSnapshots:
    """Takes the snapshots that Raft's limits on the log would not ask for."""

    def __init__(self, driver: Driver, machine: RaftStateMachine) -> None:
        self._driver = driver
        self._machine = machine
        self._woken = Wakeup()

    def applied(self, index: int) -> None:
        """Note that the tail has grown."""
        self._woken.set()

    async def run(self) -> None:
        """Take a snapshot of a small state whenever nothing was applied for `IDLE_S`, until cancelled."""
        state = self._machine.state
        while True:
            await self._woken.wait()
            index = state.index
            await asyncio.sleep(IDLE_S)
            latest = self._driver.core.snapshot
            if state.index == index and snapshot_policy.is_quick(state.store, latest.size_bytes if latest else 0):
                await self.take()

    async def take(self) -> None:
        """Write a snapshot of all that is applied. If that fails or takes too long, the log has the entries."""
        index, latest = self._machine.state.index, self._driver.core.snapshot
        is_sound = self._machine.is_usable and self._driver.consistency is not ConsistencyStatus.DIVERGED
        if is_sound and index > (latest.index if latest else 0):
            with suppress(SkerryError, OSError):
                _, file = await self._driver.snapshot(index, timeout_s=SNAPSHOT_S)
                file.close()
