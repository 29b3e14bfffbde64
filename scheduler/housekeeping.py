"""What a leader looks after by itself: a look at the applied state, and a command where something is due.

Owns: what collecting, rollouts, reservations and runs by the clock have in common.  Must not know: any of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from cluster.bell import Bell
from raft.errors import SkerryError
from scheduler.commands import Command, QuarantineJob, encode
from scheduler.errors import JobError
from scheduler.proposals import Committed, Consensus
from scheduler.state import State

PROPOSE_S = 10.0
RESTART_S = 0.1


class Log(Protocol):
    """The part of a logger that is used."""

    def info(self, event: str, **fields: Any) -> Any:
        """Say what happened."""
        ...

    def warning(self, event: str, **fields: Any) -> Any:
        """Say that something is odd."""
        ...


class Housekeeper:
    """One replica's part; each kind has its own `run`, which goes on while this replica leads.

    Args:
        consensus: this replica's driver.
        state: replicated state, read-only here.
        wall_ms: Unix milliseconds.
    """

    def __init__(self, *, consensus: Consensus, state: State, wall_ms: Callable[[], int], log: Log) -> None:
        self._consensus = consensus
        self._state = state
        self._wall_ms = wall_ms
        self._log = log
        self._woken = Bell()
        """Rung when the state moved on where this part looks."""

    async def supervise(self, run: Callable[[], Awaitable[None]]) -> None:
        """Run the controller's loop. If it fails on a job, quarantine that job and restart the loop."""
        while True:
            try:
                return await run()
            except JobError as error:
                self._log.warning("quarantining a job", job=error.job, why=error.reason, exc_info=error)
                command = QuarantineJob(error.job, error.version, error.reason, self._wall_ms())
                await self._propose(command, "the job was not quarantined")
                await asyncio.sleep(RESTART_S)

    async def _propose(self, command: Command, failure: str) -> Committed | None:
        """Commit a command; where that fails log `failure` and return None, since the next look finds it due again."""
        try:
            return await self._consensus.propose(encode(command), timeout_s=PROPOSE_S)
        except SkerryError as error:
            self._log.warning(failure, code=error.code, why=error.message)
            return None
