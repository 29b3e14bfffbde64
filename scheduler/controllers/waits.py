"""Trace why jobs wait for a node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from scheduler.errors import JobError
from scheduler.explain.placement import why_not_placed
from scheduler.model.choices import RECORDED_PER_JOB
from scheduler.protocols import Trace
from scheduler.state import ClusterState

BURST_MAX: Final = 10
INTERVAL_MS: Final = 2_000
"""An explanation reads every node. After a burst, only one job is explained in this time."""
REMEMBERED_MAX: Final = 1024


class WaitTracer:
    """Emits a `blocked` event when a planner finds no node for a job, unless the job has not changed since the last."""

    def __init__(self, state: ClusterState, trace: Trace, wall_ms: Callable[[], int]) -> None:
        self._state = state
        self._trace = trace
        self._wall_ms = wall_ms
        self._allowance = float(BURST_MAX)
        self._refilled_ms = 0
        self._traced: dict[tuple[int, ...], None] = {}

    def note(self, blocked: Sequence[str], absent: Callable[[], Sequence[str]]) -> None:
        """Trace the jobs that a cycle could not place. `absent` returns the nodes without a session."""
        now_ms = self._wall_ms()
        self._allowance = min(BURST_MAX, self._allowance + abs(now_ms - self._refilled_ms) / INTERVAL_MS)
        self._refilled_ms = now_ms
        for job in filter(None, map(self._state.store.jobs.get, blocked)):
            if self._allowance < 1:
                return
            ordinals = list(islice(job.pending.ready(), RECORDED_PER_JOB))
            # An allocation that was placed meanwhile and waits again has another newest attempt.
            key = (job.number, job.version, *ordinals, *map(job.newest_row, ordinals))
            if key in self._traced:
                continue
            if len(self._traced) >= REMEMBERED_MAX:
                self._traced.clear()
            self._traced[key] = None
            self._allowance -= 1
            try:
                why = why_not_placed(self._state, job.id, now_ms, absent())
            except JobError as error:  # the worker would quarantine the job, although only its explanation has a bug
                why = error.reason
            if why:
                self._trace.emit("blocked", job=job.id, allocations=list(map(job.allocation, ordinals)), why=why)
