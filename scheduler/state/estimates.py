"""The resources that attempts use, and when the jobs' estimated run times say that they will be free."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from scheduler.state.pages import Int64s
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.nodes import NodeTable

NEVER: Final = 1 << 60
"""The end of work that has no estimate, in Unix milliseconds."""
LONG_RUN_MS: Final = 12 * 3_600_000
"""A batch attempt is expected to end until it has outlasted its estimate, if it has one, by at least this long."""
OVERRUN_MS: Final = 10_000
"""An attempt that outlasts its estimate is expected to take this much longer. The extension doubles when it is used."""


class Estimates:
    """Amounts and expected end times, for decisions that look ahead. Everything is derived from the tables."""

    def __init__(self, jobs: JobTable, nodes: NodeTable, attempts: AttemptTable) -> None:
        self._jobs = jobs
        self._nodes = nodes
        self._attempts = attempts

    def need(self, job: JobRecord) -> tuple[int, ...]:
        """Return the resource vector of one allocation, followed by its thousandths of a GPU."""
        return *self._nodes.vector(job.need), job.spec.gpu_thousandths

    def held_by(self, row: int) -> tuple[int, ...]:
        """Like `need`, for a live attempt."""
        gpus = self._attempts.gpus.get(row)
        return *self._nodes.vector(self._attempts.need(row)), gpus.thousandths * len(gpus.devices) if gpus else 0

    def free(self, slot: int) -> list[int]:
        """Like `need`, for a node's unallocated capacity. Placeholders last too briefly to count in a forecast."""
        nodes = self._nodes
        amounts = zip(nodes.capacities.allocatable[slot], nodes.allocated, strict=True)
        gpus = sum(nodes.gpus.free_of(slot)) + nodes.held_gpus[slot] if nodes.entries[slot].gpus.count else 0
        return [*(total - used[slot] for total, used in amounts), gpus]

    def may_end(self, row: int, waiting_since_ms: int, is_reached: Callable[[int], bool]) -> bool:
        """Return whether the batch attempt in `row` is expected to end soon enough for a starving job to wait for it.

        Waiting needs a limit, or an attempt that never ends would idle the rest of its node forever. A fixed limit
        would let a stream of longer attempts starve the job. So the limit is the time that the job had already waited
        when the attempt was placed, and at least `LONG_RUN_MS`. It grows until it exceeds any run time.

        The job waits while the attempt is younger than the limit, whatever its estimate, because estimates are often
        far too long. It also waits while the attempt's estimated end is within the limit of the current time. An
        estimate of a year thus neither idles the nodes for a year nor prevents a reservation.

        `is_reached` tells whether a Unix time has been reached.
        """
        placed_ms = self._attempts.placed_ms[row]
        estimate_ms = self._jobs.by_number[self._attempts.job[row]].spec.estimate_ms
        end_ms, limit_ms = placed_ms + estimate_ms, max(LONG_RUN_MS, placed_ms - waiting_since_ms)
        is_young = not is_reached(placed_ms + limit_ms)
        return is_young or (is_reached(end_ms - limit_ms) and not is_reached(end_ms + limit_ms))

    def expected_end_ms(self, row: int, now_ms: int) -> int:
        """Return when a live attempt is expected to end: no earlier than `now_ms`, and `NEVER` without an estimate."""
        if self._attempts.stop_index[row]:
            return now_ms
        if not (estimate_ms := self._jobs.by_number[self._attempts.job[row]].spec.estimate_ms):
            return NEVER
        end_ms = self._attempts.placed_ms[row] + estimate_ms
        return end_ms if now_ms <= end_ms else end_ms + (OVERRUN_MS << ((now_ms - end_ms) // OVERRUN_MS).bit_length())

    def expected_ends_ms(self, rows: Int64s, now_ms: int) -> Int64s:
        """Return `expected_end_ms` for many attempts."""
        numbers, job_of = np.unique(self._attempts.job.gather(rows), return_inverse=True)
        estimates = [self._jobs.by_number[number].spec.estimate_ms for number in numbers.tolist()]
        estimate_ms = np.array(estimates, dtype=np.int64)[job_of]
        end_ms = np.where(estimate_ms > 0, self._attempts.placed_ms.gather(rows) + estimate_ms, NEVER)
        late = end_ms < now_ms
        end_ms[late] += OVERRUN_MS << np.frexp((now_ms - end_ms[late]) // OVERRUN_MS)[1].astype(np.int64)  # bit_length
        return np.where(self._attempts.stop_index.gather(rows) > 0, now_ms, end_ms)
