"""Mutations of why attempts end."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace

from chaos.simulation.mutations.registry import mutation
from scheduler.model.batch import Outcome
from scheduler.model.lifecycle import AttemptEvent, exit_event
from scheduler.model.types import Exit
from scheduler.state.apply.jobs import progress
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.jobs import JobRecord, Progress

LOWEST_PRIORITY = -1_000

_note_addresses = StateStore.note_addresses


@mutation(
    "failure-recorded-as-complete",
    replaces="scheduler.state.store:exit_event",
    checker="completion-accurate",
    lesson="a failed allocation that is recorded as complete is never retried",
)
def any_code_succeeds(end: Exit) -> AttemptEvent:
    """Classify an exit without looking at its code."""
    return exit_event(replace(end, code=0))


@mutation(
    "backoff-limit-ignored",
    replaces="scheduler.state.apply.jobs.progress:_exceeded_limit",
    checker="batch-limits",
    lesson="a batch job that goes on beyond its backoffLimit repeats work that cannot succeed",
)
def never_exceeded(store: StateStore, job: JobRecord, now_ms: int) -> Outcome | None:
    """Let a batch job go on however many of its attempts have failed."""
    return None


@mutation(
    "start-order-ignored",
    replaces="scheduler.state.apply.jobs.progress:_start_in_order",
    checker="start-order",
    lesson="a member that starts before the earlier ones are ready may find no cluster to join",
)
def start_all(store: StateStore, job: JobRecord, now_ms: int) -> None:
    """Admit all allocations of an ordered service at once."""
    progress._update(store, job, Progress(job.replicas), now_ms)


@mutation(
    "replacement-order-ignored",
    replaces="scheduler.state.evaluations:_is_admitted",
    checker="start-order",
    lesson="a replaced member that starts while an earlier one is down may find no cluster to join",
)
def admit_replacements(job: JobRecord, attempts: AttemptTable, ordinal: int) -> bool:
    """Let only the first attempt of an ordered allocation wait for its turn."""
    return ordinal < max(job.admitted, job.progress.started)


@mutation(
    "recreate-overlaps",
    replaces="scheduler.state.apply.jobs.progress:_is_recreating",
    checker="start-order",
    lesson="a service asks for Recreate because two of its revisions must not run at the same time",
)
def never_recreating(store: StateStore, job: JobRecord) -> bool:
    """Replace each allocation as soon as its own predecessor has exited."""
    return False


@mutation(
    "priority-forgotten",
    replaces="scheduler.state.store:StateStore.note_addresses",
    checker="preemption-by-priority",
    lesson="an attempt that loses its job's priority can be preempted by less important work",
)
def forget_priority(self: StateStore, addresses: Mapping[int, str]) -> None:
    """Give an attempt the lowest priority once its node reports it."""
    _note_addresses(self, addresses)
    for row in addresses:
        _set_lowest_priority(self, row)


def _set_lowest_priority(store: StateStore, row: int) -> None:
    attempts, rows = store.attempts, np.array([row], dtype=np.int64)
    amounts = attempts.vectors(rows, store.nodes.capacities.resources)
    if attempts.priority[row] != LOWEST_PRIORITY:
        store.nodes.by_priority.move(rows, attempts.node.gather(rows), amounts, attempts.priority[row], LOWEST_PRIORITY)
        attempts.priority[row] = LOWEST_PRIORITY
