"""Mutations that let a bad release, or an ordinary event during a rollout, take a service down."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from chaos.simulation.mutations.registry import mutation
from scheduler.model.rollout import Fleet, Step
from scheduler.state.apply.jobs.deployment import SilentMs, _fleet
from scheduler.state.capacity.replacements import Found
from scheduler.state.pages import Int64s
from scheduler.state.revisions import AllocationRevisions
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


@mutation(
    "rollout-exceeds-budget",
    replaces="scheduler.state.apply.jobs.deployment:_fleet",
    checker="rollout-keeps-floor",
    lesson="a rollout that takes its new allocations for ready replaces every good copy with a broken one",
)
def new_means_ready(store: StateStore, job: JobRecord, ordinals: Int64s) -> Fleet:
    """Count an allocation as ready as soon as it has the new revision."""
    fleet = _fleet(store, job, ordinals)
    return replace(fleet, since_ms=np.where(fleet.old, fleet.since_ms, 1))


@mutation(
    "shrinks-from-highest-index",
    replaces="scheduler.state.apply.jobs.shrinking:shrinks_by_health",
    checker="scale-down-keeps-ready",
    lesson="a rollout replaces the lowest index first, so after a bad release that is the broken copy",
)
def never_by_health(store: StateStore, job: JobRecord) -> bool:
    """Remove the highest indexes, however healthy they are."""
    return False


@mutation(
    "replacement-gets-newest-revision",
    replaces="scheduler.state.revisions:AllocationRevisions.of",
    checker="good-copies-return",
    lesson="a reboot or a preemption would turn a good copy into one of a broken release",
)
def newest_revision(self: AllocationRevisions, job: JobRecord, ordinal: int) -> int:
    """Run every new attempt with the job's newest revision."""
    return job.stored.revision_start


@mutation(
    "silence-counts-as-ready",
    replaces="scheduler.state.apply.jobs.deployment:_is_unconfirmed",
    checker="good-copies-return",
    lesson="a copy that keeps crashing seems to stay up if its node is cut off between a start and the next exit",
)
def trust_silent_nodes(store: StateStore, job: JobRecord, now_ms: int, silent_ms: SilentMs) -> bool:
    """Let ``minReadySeconds`` pass on a node that cannot report."""
    return False


@mutation(
    "added-replicas-skip-canary",
    replaces="scheduler.state.apply.jobs.deployment:_stable_revision",
    checker="canary-waits",
    lesson="scaling up must not spread a revision that nobody has promoted",
)
def current_revision(store: StateStore, job: JobRecord) -> int:
    """Give added replicas the revision that is being rolled out."""
    return job.revision_start


@mutation(
    "any-stall-rolls-back",
    replaces="scheduler.state.apply.jobs.rollback:is_at_fault",
    checker="rollout-finishes",
    lesson="a rollout also stalls when a node is down, which says nothing about the revision",
)
def always_at_fault(store: StateStore, job: JobRecord, step: Step, now_ms: int) -> bool:
    """Blame the revision for every stall."""
    return True


@mutation(
    "outage-not-tracked",
    replaces="scheduler.state.tables.readiness:Readiness.job_saved",
    checker="outage-in-status",
    lesson="a healthy control plane says nothing about whether the services run",
)
def track_nothing(self: object, job: JobRecord) -> None:
    """Leave every job out of the report of unready jobs."""


@mutation(
    "stops-without-a-place",
    replaces="scheduler.state.capacity.replacements:find",
    checker="stop-needs-place",
    lesson="a copy that is stopped for a replacement which fits nowhere never returns",
)
def nothing_waits(store: StateStore, job: JobRecord, chosen: Int64s, others: Int64s, now_ms: int) -> Found:
    """Replace an allocation without asking whether its replacement can be placed."""
    return Found(chosen)
