"""Mutations of why attempts end."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from scheduler.model.batch import Outcome
from scheduler.model.lifecycle import AttemptEvent, exit_event
from scheduler.model.types import Exit
from scheduler.state.apply.jobs import progress
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.jobs import JobRecord, Progress

LOWEST_PRIORITY = -1_000

_note_address = StateStore.note_address


def any_code_succeeds(end: Exit) -> AttemptEvent:
    """`failure-recorded-as-complete`: classify an exit without looking at its code."""
    return exit_event(replace(end, code=0))


def never_exceeded(job: JobRecord, now_ms: int) -> Outcome | None:
    """`backoff-limit-ignored`: let a batch job go on however many of its attempts have failed."""
    return None


def start_all(store: StateStore, job: JobRecord, now_ms: int) -> None:
    """`start-order-ignored`: admit all allocations of an ordered service at once."""
    progress._update(store, job, Progress(job.replicas), now_ms)


def admit_replacements(job: JobRecord, attempts: AttemptTable, ordinal: int) -> bool:
    """`replacement-order-ignored`: let only the first attempt of an ordered allocation wait for its turn."""
    return ordinal < max(job.admitted, job.progress.started)


def never_recreating(store: StateStore, job: JobRecord) -> bool:
    """`recreate-overlaps`: replace each allocation as soon as its own predecessor has exited."""
    return False


def forget_priority(self: StateStore, row: int, address: str) -> None:
    """`priority-forgotten`: give an attempt the lowest priority once its node reports it."""
    _note_address(self, row, address)
    attempts, rows = self.attempts, np.array([row], dtype=np.int64)
    amounts = attempts.vectors(rows, self.nodes.capacities.resources)
    if attempts.priority[row] != LOWEST_PRIORITY:
        self.nodes.by_priority.move(rows, attempts.node.gather(rows), amounts, attempts.priority[row], LOWEST_PRIORITY)
        attempts.priority[row] = LOWEST_PRIORITY
