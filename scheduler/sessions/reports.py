"""Commit the status reports of many nodes in shared log entries. Reports make up most of the log."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from cluster.errors import SkerryError
from scheduler.model.commands import ReportStatus, ReportStatuses
from scheduler.replication.proposals import Batcher, Proposer
from scheduler.state.results import StatusResult

INTERVAL_S = 0.05
"""Minimum interval between two batches that are not full."""
INTERVAL_S_PER_NODE = 0.0004
INTERVAL_S_MAX = 0.4
"""With many nodes, the interval grows to this. A log entry costs every replica as much as dozens of reports."""
USUAL_OWNERS = 3
"""With more shard owners, the interval grows in proportion, up to `GAP_S`. Otherwise each would add log entries."""
GAP_S = 0.5
NODES_MAX = 128
REPORTS_MAX = 256
"""Maximum number of reports per log entry. It bounds the entry's size and the time to apply it."""
PROPOSE_S = 5.0


class ReportBatcher:
    """Batch the status reports of this replica's sessions.

    Args:
        proposer: Commits the batches.
        wall_ms: Returns Unix milliseconds.
        nodes: Returns the number of nodes in the cluster. Counting only this replica's would make each further replica
            shorten all intervals.
        owners: Returns the number of shard owners.
    """

    def __init__(
        self,
        proposer: Proposer,
        wall_ms: Callable[[], int],
        nodes: Callable[[], int],
        owners: Callable[[], int],
    ) -> None:
        self._owners = owners
        self._nodes = nodes
        self._proposer = proposer
        self._wall_ms = wall_ms
        self._batcher = Batcher(self._commit, gap_s=GAP_S, batch_max=NODES_MAX, interval_s=self._interval_s)

    async def commit(self, reports: ReportStatus) -> StatusResult:
        """Commit up to `REPORTS_MAX` reports of one node. Raises SkerryError, after which they can be sent again."""
        return await self._batcher.submit(reports)

    def add(self, reports: ReportStatus, done: Callable[[StatusResult | SkerryError], None]) -> None:
        """Like `commit`, but without a task: pass the result or the error to `done`, which must not raise."""
        self._batcher.add(reports, done)

    async def run(self) -> None:
        """Commit batches until cancelled."""
        await self._batcher.run()

    def _interval_s(self) -> float:
        interval_s = min(self._nodes() * INTERVAL_S_PER_NODE, INTERVAL_S_MAX) * max(1, self._owners() / USUAL_OWNERS)
        return min(max(INTERVAL_S, interval_s), GAP_S)

    async def _commit(self, batch: Sequence[ReportStatus]) -> list[StatusResult]:
        results: list[StatusResult] = []
        for parts in _entries(batch):
            applied = await self._proposer.propose(ReportStatuses(parts, self._wall_ms()), timeout_s=PROPOSE_S)
            results += applied.checked_result().parts
        return results


def _entries(batch: Sequence[ReportStatus]) -> Iterator[tuple[ReportStatus, ...]]:
    """Split a batch, which is not empty, into entries of at most `REPORTS_MAX` reports."""
    parts: list[ReportStatus] = []
    count = 0
    for part in batch:
        if parts and count + len(part.reports) > REPORTS_MAX:
            yield tuple(parts)
            parts, count = [], 0
        parts.append(part)
        count += len(part.reports)
    yield tuple(parts)
