"""The hooks through which the core's rules reach the optional features, without importing them.

The core calls each hook on every entry of `StateStore.features`, in the order of `scheduler.features.registry`. Hooks
run inside apply, so they must be deterministic, and should return at once for jobs that do not use the feature.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from scheduler.engine.inputs import Scorer
from scheduler.state.moves import MovePolicy
from scheduler.state.pages import Section
from scheduler.state.results import Change
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration


class FeatureState:
    """A feature's part of one state store. A subclass overrides the hooks that it needs."""

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name. The names must be unique in the store."""
        return {}

    def move_policy(self, requester: str) -> MovePolicy | None:
        """Return the rules for the moves that this feature queues under the name `requester`, if it does."""
        return None

    def rebuild(self) -> None:
        """Rebuild derived data after loading. The core's tables are complete by then."""

    def job_accepted(self, job: JobRecord, index: int, now_ms: int) -> Sequence[Change]:
        """React to a submitted version or a periodic run whose allocations are queued. Return trace events."""
        return ()

    def job_saved(self, job: JobRecord) -> None:
        """Update derived indexes for a job that was saved, quarantined or loaded. Change no replicated data."""

    def job_removed(self, job: JobRecord) -> None:
        """Forget a finished job that is about to be removed."""

    def node_removed(self, node: str) -> None:
        """Forget a node that has been removed from the cluster."""

    def scorer(self, now_ms: int) -> Scorer | None:
        """Return the scores to add to placement at a Unix time, or at 0 if the caller has no clock.

        Return the same object for as long as the data is the same, because a new one makes planners start afresh.
        """
        return None

    def describe_node(self, node: Registration) -> Mapping[str, Any]:
        """Return the feature's fields of a node's summary in the API."""
        return {}

    def describe_history(self, job: JobRecord) -> Mapping[str, object]:
        """Return the feature's fields of a job's history in the API."""
        return {}

    def describe_scheduler(self) -> Mapping[str, object]:
        """Return the feature's fields of the scheduler's settings in the API."""
        return {}

    def describe_pool(self, pool: str) -> Mapping[str, Any]:
        """Return the feature's fields of a pool's summary in the API."""
        return {}

    def explain_no_fit(self, job: JobRecord, now_ms: int) -> str:
        """Return a clause to append to the explanation of a job that fits on no node, or ""."""
        return ""

    def explain_load_score(self, pool: str, score: int | None) -> str:
        """Describe a node's entry in `ClusterView.load_scores`, if this feature computes those. Else return ""."""
        return ""
