"""Run the leader-only controllers, and the base class that they share.

Controllers are level-triggered: each derives what is due from the applied state and proposes a command. So nothing is
lost when the leader changes.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from cluster.errors import SkerryError
from cluster.runtime.clock import Wakeup
from cluster.runtime.collector import drop_traceback
from cluster.telemetry.log import Logger
from raft.core.events import Role, RoleChanged
from scheduler.errors import JobError
from scheduler.model.commands import Command, QuarantineJob, encode
from scheduler.replication.proposals import Committed, Consensus
from scheduler.state import ClusterState

READY_S = 5.0
RETRY_S = 0.1

LeaderTask = Callable[[], Coroutine[Any, Any, None]]
"""Starts one leader-only task, which runs until it is cancelled."""

PROPOSE_S = 10.0


class LeaderLoop:
    """Start the controllers when this replica becomes leader, and cancel them when it steps down.

    Args:
        consensus: The local Raft driver.
        tasks: Started together, once all entries from earlier terms are applied locally.
    """

    def __init__(self, *, consensus: Consensus, tasks: Sequence[LeaderTask]) -> None:
        self._consensus = consensus
        self._tasks = tasks
        self._won = asyncio.Event()
        self._lost = asyncio.Event()

    def role_changed(self, change: RoleChanged) -> None:
        """Handle a change of role, term or leader."""
        if change.role is Role.LEADER:
            self._won.set()
        elif self._won.is_set():
            self._won.clear()
            self._lost.set()

    async def run(self) -> None:
        """Follow leadership changes until cancelled."""
        while True:
            await self._won.wait()
            self._lost.clear()
            leading = asyncio.ensure_future(_run_for_term(self._lead))
            lost = asyncio.ensure_future(self._lost.wait())
            try:
                await asyncio.wait({leading, lost}, return_when=asyncio.FIRST_COMPLETED)
                if leading.done():
                    leading.result()  # controllers only finish because of a bug, so re-raise it
            finally:
                leading.cancel()
                lost.cancel()
                await asyncio.gather(leading, lost, return_exceptions=True)

    async def _lead(self) -> None:
        await self._catch_up()
        async with asyncio.TaskGroup() as group:
            for task in self._tasks:
                group.create_task(_run_for_term(task))

    async def _catch_up(self) -> None:
        """Wait until all entries committed before this term are applied locally."""
        while True:
            try:
                await self._consensus.read_index(timeout_s=READY_S)
            except SkerryError:
                await asyncio.sleep(RETRY_S)
            else:
                return


async def _run_for_term(task: LeaderTask) -> None:
    """Run a task, and free its variables when it is cancelled. Python 3.11's `TaskGroup` keeps them in a cycle."""
    try:
        await task()
    except asyncio.CancelledError as error:
        drop_traceback(error)
        raise


class Controller(ABC):
    """Base class of the controllers. Each subclass has a `run` loop that runs while this replica is the leader.

    Args:
        consensus: The local Raft driver.
        state: The replicated state, read-only here.
        wall_ms: Unix milliseconds.
        is_blind: Returns whether the leader knows too little for this controller to stop anything.
    """

    def __init__(
        self,
        *,
        consensus: Consensus,
        state: ClusterState,
        wall_ms: Callable[[], int],
        log: Logger,
        is_blind: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_blind = is_blind
        self._consensus = consensus
        self._state = state
        self._wall_ms = wall_ms
        self._log = log
        self._woken = Wakeup()
        """Signalled when a part of the state that this controller watches changes."""

    @abstractmethod
    async def run(self) -> None:
        """Do the controller's work until cancelled."""

    def applied(self, index: int) -> None:  # noqa: B027 - overriding it is optional
        """React to an applied entry, on any replica. It must return quickly."""

    async def supervise(self) -> None:
        """Run the controller's loop. If it fails on a job, quarantine that job and restart the loop."""
        while True:
            try:
                return await self.run()
            except JobError as error:
                self._log.warning("quarantining a job", job=error.job, why=error.reason, exc_info=error)
                command = QuarantineJob(error.job, error.version, error.reason, self._wall_ms())
                await self._propose(command, "the job was not quarantined")
                await asyncio.sleep(RETRY_S)

    async def _propose(self, command: Command, failure: str) -> Committed | None:
        """Commit a command. On an error, log `failure` and return None: the next pass proposes it again."""
        try:
            return await self._consensus.propose(encode(command), timeout_s=PROPOSE_S)
        except SkerryError as error:
            self._log.warning(failure, code=error.code, why=error.message)
            return None
