"""Connect deadlines to a replica."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import ClassVar

from prometheus_client import Metric

from cluster.telemetry.metrics import Metrics, family
from scheduler.features.deadlines.hooks import DeadlineHooks
from scheduler.features.deadlines.table import DeadlineTable
from scheduler.features.feature import Feature, ReplicaParts
from scheduler.state.store import StateStore


class Deadlines(Feature):
    """Deadlines for batch jobs. The core's reservation controller keeps the bookings current, through `refresh`."""

    statuses: ClassVar = {"deadline-infeasible": 422}

    def __init__(self, replica: ReplicaParts) -> None:
        super().__init__(replica)
        self._replica = replica

    @staticmethod
    def create_state(store: StateStore) -> DeadlineHooks:
        """Create the table of deadlines and bookings."""
        return DeadlineHooks(store)

    def add_metrics(self, metrics: Metrics) -> None:
        """Count the missed deadlines, and the unfinished jobs by the state of their deadline."""
        replica = self._replica
        metrics.read_many(
            lambda: deadline_metrics(replica.state.store, is_leader=replica.consensus.leader == replica.replicas.node)
        )


def deadline_metrics(store: StateStore, *, is_leader: bool) -> Iterator[Metric]:
    """Yield the metrics. Only the leader exports the number of jobs, so that a sum over all replicas is right."""
    table = store.feature(DeadlineTable)
    yield family("deadlines_missed", "Deadlines that were missed", [((), table.missed_count)], counts=True)
    if is_leader:
        states = Counter(booking.state for _, booking in table.bookings.items())
        samples = [((state,), states[state]) for state in ("on-track", "at-risk", "missed")]
        yield family("deadline_jobs", "Unfinished jobs with a deadline", samples, labels=("state",))
