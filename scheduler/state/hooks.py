"""The hooks through which the core's rules reach the optional features, without importing them.

The core calls each hook on every entry of `StateStore.features`, in the order of `scheduler.features.registry`. Most
hooks run inside apply, so they must be deterministic, and should return at once for jobs that do not use the feature.
`scheduler/features/DESIGN.md` says which run outside apply, and in what order a submission calls them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from scheduler.engine.inputs import Scorer
from scheduler.engine.rules.resources import Amounts
from scheduler.model.responses.jobs import JobHistory
from scheduler.model.types import ResolvedJob
from scheduler.state.moves import MovePolicy
from scheduler.state.pages import Section
from scheduler.state.results import Change, JobResult
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration
from scheduler.state.tables.usage import NO_CHARGE

FollowUp = Callable[[], Sequence[Change]]
"""Stores what `admit_job` has computed, once the job is stored. Returns trace events."""


class FeatureState:
    """A feature's part of one state store. A subclass overrides the hooks that it needs."""

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name. The names must be unique in the store."""
        return {}

    def rebuild(self) -> None:
        """Rebuild derived data after loading. The core's tables are complete by then."""

    def before_command(self) -> None:
        """Reset what is counted per command."""

    def job_charge(self, job: JobRecord | None, spec: ResolvedJob) -> Amounts:
        """Return what a job with this specification counts against the feature's limits. `job` is None if it is new.

        Call `StateStore.recharge` when the result changes for a stored job.
        """
        return NO_CHARGE

    def admit_job(
        self, job: JobRecord | None, spec: ResolvedJob, index: int, now_ms: int, *, restarts: bool
    ) -> JobResult | FollowUp | None:
        """Return a rejection if `spec` must not become the job's next version. This hook must change nothing.

        An atomic submission drops the follow-up, which was computed without the other jobs of that submission.
        """
        return None

    def job_changed(self, job: JobRecord, now_ms: int, *, continues: ResolvedJob | None, starts_run: bool) -> None:
        """React to a submitted version or a periodic run, before the job is saved and its allocations are queued.

        Args:
            job: The job, with its new specification.
            now_ms: Unix milliseconds.
            continues: The previous specification if the change is in place, or None for a new job or revision.
            starts_run: Whether the run that was due at `job.runs.due_ms` starts, or starts again.
        """

    def job_accepted(self, job: JobRecord, index: int, now_ms: int) -> Sequence[Change]:
        """React to a submitted version or a periodic run whose allocations are queued. Return trace events."""
        return ()

    def job_saved(self, job: JobRecord) -> None:
        """Update derived indexes for a job that was saved, quarantined or loaded. Change no replicated data."""

    def job_removed(self, job: JobRecord) -> None:
        """Forget a finished job that is about to be removed."""

    def node_removed(self, node: str) -> None:
        """Forget a node that has been removed from the cluster."""

    def clock_set_back(self, move: Callable[[int], int]) -> None:
        """Pass the start of each timer through `move`, after the log's time stepped back. See `apply.clock_steps`."""

    def needs_refresh(self, now_ms: int) -> bool:
        """Return whether the leader should propose `Reserve`. It asks every few seconds, outside apply."""
        return False

    def refresh(self, index: int, now_ms: int) -> Iterable[Change]:
        """Update the holds that depend on the time, when `Reserve` is applied. Return trace events."""
        return ()

    def move_policy(self, requester: str) -> MovePolicy | None:
        """Return the rules for the moves that this feature queues under the name `requester`, if it does."""
        return None

    def scorer(self, now_ms: int) -> Scorer | None:
        """Return the scores to add to placement at a Unix time, or at 0 if the caller has no clock.

        Return the same object for as long as the data is the same, because a new one makes planners start afresh.
        """
        return None

    def gateway_addresses(self) -> Iterable[str]:
        """Return the addresses of HTTP gateways for the catalog. Set `store.routes.gateways_changed` on a change."""
        return ()

    def describe_job(self, job: JobRecord) -> Mapping[str, Any]:
        """Return the feature's fields of a job's summary in the API, and of a dry run."""
        return {}

    def explain_placement(self, job: JobRecord) -> str:
        """Return a clause to append to the explanation of a job's placement, or ""."""
        return ""

    def describe_node(self, node: Registration) -> Mapping[str, Any]:
        """Return the feature's fields of a node's summary in the API."""
        return {}

    def complete_history(self, job: JobRecord, history: JobHistory) -> JobHistory:
        """Return a job's history for the API, with the feature's fields added."""
        return history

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
        """Describe a node's entry in `ClusterView.load_scores`, if this feature computes the scores. Else return ""."""
        return ""
