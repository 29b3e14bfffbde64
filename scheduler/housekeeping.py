from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.bell import Wakeup
from cluster.log import Logger
from raft.errors import SkerryError
from scheduler.commands import Command, QuarantineJob, encode
from scheduler.errors import JobError
from scheduler.proposals import Committed, Consensus
from scheduler.state import FSM

PROPOSE_S = 10.0
RESTART_S = 0.1


class Controller:
    """Base class of the controllers. Each subclass has a `run` loop that runs while this replica is the leader.

    Args:
        consensus: The local Raft driver.
        state: The replicated state, read-only here.
        wall_ms: Unix milliseconds.
    """

    def __init__(self, *, consensus: Consensus, state: FSM, wall_ms: Callable[[], int], log: Logger) -> None:
        self._consensus = consensus
        self._state = state
        self._wall_ms = wall_ms
        self._log = log
        self._woken = Wakeup()
        """Signalled when a part of the state that this controller watches changes."""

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
        """Commit a command. On an error, log `failure` and return None: the next pass proposes it again."""
        try:
            return await self._consensus.propose(encode(command), timeout_s=PROPOSE_S)
        except SkerryError as error:
            self._log.warning(failure, code=error.code, why=error.message)
            return None
