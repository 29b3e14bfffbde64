"""Commit one agent's status messages in order, and acknowledge them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from cluster.errors import SkerryError
from cluster.telemetry.log import Logger
from scheduler.leases.renewals import REREGISTER_CODES
from scheduler.model.agent_protocol import AgentHello, Status, StatusCommitted
from scheduler.model.commands import AllocationStatus, ReportMigration, ReportStatus, StopUnknown
from scheduler.replication.proposals import Proposer
from scheduler.sessions import timeouts
from scheduler.sessions.connection import SessionConnection, SessionLost
from scheduler.sessions.desired_state import DesiredStateTracker
from scheduler.sessions.reports import REPORTS_MAX, ReportBatcher
from scheduler.sessions.tasks import SessionTasks
from scheduler.state import ClusterState
from scheduler.state.apply.nodes.status_reports import STOP_RECORDS_MAX, bounded
from scheduler.state.results import StatusResult

STATUSES_MAX = 16
STATUS_RETRY_S = 2.0


class StaleIncarnation(SkerryError):
    """The node has registered with another sandboxer incarnation in the meantime."""

    code = "stale-incarnation"
    retryable = True


class StatusCommitter:
    """The status messages of one session. See `AgentSession` for the arguments."""

    def __init__(
        self,
        *,
        connection: SessionConnection,
        tasks: SessionTasks,
        hello: AgentHello,
        state: ClusterState,
        proposer: Proposer,
        log: Logger,
        wall_ms: Callable[[], int],
        wait_applied: Callable[..., Awaitable[None]],
        reports: ReportBatcher,
        desired: DesiredStateTracker,
        mark_dirty: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._hello = hello
        self._state = state
        self._proposer = proposer
        self._log = log
        self._wall_ms = wall_ms
        self._wait_applied = wait_applied
        self._reports = reports
        self._desired = desired
        self._mark_dirty = mark_dirty
        self._statuses: deque[Status] = deque(maxlen=STATUSES_MAX)
        self._acknowledged: tuple[Status | None, int] = None, 0
        """The last committed status and its log index."""
        self._deferred: Status | None = None
        """The agent's latest status, if it has `may_defer` and is not committed yet. The agent does not resend it."""
        self._is_committing_deferred = False
        self._unsent_acknowledgement = 0

    def on_status(self, status: Status) -> None:
        """Commit a status. The usual one, which reports a start, needs neither a task nor a response of its own."""
        self._deferred = status if status.may_defer else None
        is_one_command = 0 < len(status.reports) <= REPORTS_MAX and not status.unknown and not status.migrations
        if status.may_defer and is_one_command and not self._is_committing_deferred:
            self._is_committing_deferred = True
            self._reports.add(self._report_command(status.reports), partial(self._on_deferred_result, status))
        else:
            self._queue_status(status)

    def _on_deferred_result(self, status: Status, result: StatusResult | SkerryError) -> None:
        self._is_committing_deferred = False
        if status is not self._deferred:
            return  # a later status repeats its reports
        if isinstance(result, SkerryError):
            self._on_status_failed(result)
        elif result.code or result.unknown:
            self._queue_status(status)  # it gets the same result again, and acts on it
        else:
            self._deferred, self._unsent_acknowledgement = None, status.number

    def take_acknowledgement(self) -> int:
        """Return the number of a committed deferred status, or 0. The caller must send it with its next message."""
        number, self._unsent_acknowledgement = self._unsent_acknowledgement, 0
        return number

    def _on_status_failed(self, error: SkerryError) -> None:
        self._log.warning("a status could not be committed", node=self._hello.node, code=error.code, why=error.message)
        if self._deferred is not None:  # the agent resends any other status
            self._tasks.request(self._retry_deferred)

    async def _retry_deferred(self) -> None:
        await asyncio.sleep(STATUS_RETRY_S)
        if self._deferred is not None:
            self._queue_status(self._deferred)

    def _queue_status(self, status: Status) -> None:
        self._statuses.append(status)
        self._tasks.request(self._commit_statuses)

    async def _commit_statuses(self) -> None:
        """Commit status reports in order and acknowledge each with its applied index."""
        while self._statuses:
            status = self._statuses.popleft()
            committed, index = self._acknowledged
            try:
                if status != committed:  # the agent resends a slow status; committing each copy would add to the delay
                    index = await self._commit_status(status)
            except StaleIncarnation as error:
                await self._connection.reject("stale-incarnation", str(error), "open a new session")
                raise SessionLost(str(error)) from None
            except SkerryError as error:
                self._on_status_failed(error)
                continue
            if status is self._deferred:
                self._deferred = None
            self._acknowledged = status, index
            await self._connection.send(StatusCommitted(status.number, index))

    async def _commit_status(self, status: Status) -> int:
        await self._wait_applied(status.known_index, timeout_s=timeouts.PROPOSE_S)
        index = 0
        if status.migrations:  # first, because a workload may be paused until they are committed
            command = ReportMigration(self._hello.node, status.migrations, self._wall_ms())
            index = (await self._proposer.propose(command, timeout_s=timeouts.PROPOSE_S)).index
        index = max(index, await self._commit_reports(status.reports))
        index = max(index, await self.stop_unknown(status.unknown))
        return index or await self._proposer.barrier(timeout_s=timeouts.BARRIER_S)

    async def _commit_reports(self, reports: Sequence[AllocationStatus]) -> int:
        index = 0
        for first in range(0, len(reports), REPORTS_MAX):
            result = await self._reports.commit(self._report_command(reports[first : first + REPORTS_MAX]))
            if result.code in REREGISTER_CODES:
                raise StaleIncarnation(result.message)
            index = result.index
            if result.unknown:
                await self._wait_applied(index, timeout_s=timeouts.PROPOSE_S)
                await self.stop_unknown(result.unknown)
        return index

    def _report_command(self, reports: Sequence[AllocationStatus]) -> ReportStatus:
        return ReportStatus(self._hello.node, self._hello.incarnation, tuple(map(bounded, reports)), self._wall_ms())

    async def stop_unknown(self, pairs: Sequence[tuple[str, int]]) -> int:
        """Commit stop records for unknown workloads on the node, and resend the full desired state."""
        if not pairs:
            return 0
        assignments, stops = self._state.desired_for(self._hello.node)
        known = {(item.allocation, item.epoch) for item in assignments}
        known.update((item.allocation, item.epoch) for item in stops)
        orphans = tuple(pair for pair in pairs if pair not in known)[:STOP_RECORDS_MAX]
        self._desired.reset()  # resend even if nothing changed
        self._mark_dirty()
        if not orphans:
            return 0
        command = StopUnknown(self._hello.node, orphans, self._wall_ms())
        applied = await self._proposer.propose(command, timeout_s=timeouts.PROPOSE_S)
        self._mark_dirty()
        return applied.index
