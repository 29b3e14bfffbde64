from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.model import AllocationState
from scheduler.state.allocations import NONE, RUNNING_CODE, STATE_CODE, AttemptTable
from scheduler.state.jobs import JobRecord, JobTable
from scheduler.state.paged import Objects, Section

FAILURE_TTL_MS: Final = 300_000
NODES_PER_JOB_MAX: Final = 64
SUSPECT_ALLOCATIONS: Final = 3
"""Distinct allocations that must fail on a node, while their jobs work elsewhere, to make it suspect."""
WORKING_AFTER_MS: Final = 2_000
"""A running attempt works once it has run this long plus twice as long as the failed ones."""


class NodeFailures(Struct, frozen=True, array_like=True):
    """Consecutive failures of one job revision on one node."""

    slot: int
    revision: int
    count: int = 0
    ordinals: tuple[int, ...] = ()
    """The allocations that failed, at most `SUSPECT_ALLOCATIONS`."""
    last_ms: int = 0
    longest_run_ms: int = 0

    @property
    def is_repeated(self) -> bool:
        """Whether one allocation failed twice, or `SUSPECT_ALLOCATIONS` failed once."""
        return self.count > len(self.ordinals) or self.count >= SUSPECT_ALLOCATIONS


class Failures:
    """Recent failures by job and node, so that placement can avoid broken nodes.

    A broken node ends its allocations at once and therefore always looks emptiest. Scores cannot correct that, so
    failures rank nodes before any score does. Records expire through the periodic ``Reserve`` command, which keeps
    placement independent of the local clock.
    """

    def __init__(self, jobs: JobTable, attempts: AttemptTable) -> None:
        self._jobs = jobs
        self._attempts = attempts
        self._rows: Objects[tuple[NodeFailures, ...]] = Objects(tuple[NodeFailures, ...])
        """By job number, least recent first."""
        self.suspects: Objects[bool] = Objects(bool)
        """By node slot."""

    def of(self, job: JobRecord) -> list[NodeFailures]:
        """Return the records of the job's current revision."""
        return [each for each in self._rows.get(job.number, ()) if each.revision == job.revision_start]

    def record(self, job: JobRecord, row: int) -> None:
        """Count an attempt that just ended.  A success clears the job's failures on that node."""
        attempts = self._attempts
        failed = attempts.state(row) is AllocationState.FAILED
        clears = job.number in self._rows and attempts.state(row) is AllocationState.COMPLETE
        if not (failed or clears) or attempts.version[row] < job.revision_start:
            return
        slot, ended_ms = attempts.node[row], attempts.ended_ms[row]
        records = {each.slot: each for each in self.of(job)}
        old = records.pop(slot, NodeFailures(slot, job.revision_start))
        if failed:
            ordinals = tuple(dict.fromkeys((*old.ordinals, attempts.ordinal[row])))[:SUSPECT_ALLOCATIONS]
            run_ms = max(old.longest_run_ms, ended_ms - (attempts.started_ms[row] or ended_ms))
            records[slot] = NodeFailures(slot, old.revision, old.count + 1, ordinals, ended_ms, run_ms)
        self._put(job.number, tuple(records.values())[-NODES_PER_JOB_MAX:])

    def forget(self, job: JobRecord) -> None:
        """Drop the records of a job that is garbage collected."""
        self._rows.discard(job.number)

    def repeated(self, job: JobRecord) -> list[int]:
        """Return the nodes on which the job failed repeatedly.  On a suspect node one failure is enough."""
        return [each.slot for each in self.of(job) if each.is_repeated or each.slot in self.suspects]

    def penalties(self, job: JobRecord, ordinal: int) -> Mapping[int, int]:
        """Return penalties by node slot for the allocation's next attempt.  The lowest wins; absent means zero.

        Each of the allocation's own failures outweighs those of its job, which outweigh those of other jobs.
        """
        attempts, row = self._attempts, job.newest_row(ordinal)
        found = {slot: 1 for slot, _ in self.suspects.items()} if self.suspects else {}
        if job.number in self._rows:
            for slot in self.repeated(job):
                found[slot] = found.get(slot, 0) + 2
        while row != NONE and attempts.version[row] >= job.revision_start:
            if attempts.state(row) is AllocationState.FAILED:
                found[attempts.node[row]] = found.get(attempts.node[row], 0) + 4
            row = attempts.previous(row)
        return found

    def is_outdated(self, now_ms: int) -> bool:
        """Return whether `refresh` would change anything."""
        expired = any(_is_expired(each, now_ms) for _, records in self._rows.items() for each in records)
        return expired or self._find_suspects(now_ms) != [slot for slot, _ in self.suspects.items()]

    def refresh(self, now_ms: int) -> None:
        """Expire old records and recompute the suspect nodes."""
        for number, records in list(self._rows.items()):
            if (kept := tuple(each for each in records if not _is_expired(each, now_ms))) != records:
                self._put(number, kept)
                self._jobs.unblock_events += 1
        suspects = dict.fromkeys(self._find_suspects(now_ms))
        for slot in [slot for slot, _ in self.suspects.items() if slot not in suspects]:
            self.suspects.discard(slot)
            self._jobs.unblock_events += 1
        for slot in suspects:
            self.suspects[slot] = True

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"failures/rows": self._rows, "failures/suspects": self.suspects}

    def _put(self, number: int, records: tuple[NodeFailures, ...]) -> None:
        if records:
            self._rows[number] = records
        else:
            self._rows.discard(number)

    def _find_suspects(self, now_ms: int) -> list[int]:
        blamed = Counter[int]()
        for number, _ in self._rows.items():
            for each in self._node_faults(self._jobs.by_number[number], now_ms):
                blamed[each.slot] += len(each.ordinals)
        return sorted(slot for slot, count in blamed.items() if count >= SUSPECT_ALLOCATIONS)

    def _node_faults(self, job: JobRecord, now_ms: int) -> list[NodeFailures]:
        """Return the job's records for nodes where it does not work, provided that it works on another node."""
        attempts, records = self._attempts, self.of(job)
        rows = job.newest[job.newest != NONE]
        if not records or not len(rows):
            return []
        states = attempts.states(rows)
        started_by_ms = max(0, now_ms - WORKING_AFTER_MS - 2 * max(each.longest_run_ms for each in records))
        works = (states == RUNNING_CODE) & (attempts.started_ms.gather(rows) <= started_by_ms)
        running_on = attempts.node.gather(rows)[works]
        works |= states == STATE_CODE[AllocationState.COMPLETE]
        works &= attempts.version.gather(rows) >= job.revision_start
        if np.isin(attempts.node.gather(rows)[works], [each.slot for each in records]).all():
            return []
        return [each for each in records if each.slot not in running_on]


def _is_expired(record: NodeFailures, now_ms: int) -> bool:
    """A record far in the future expires too: the clock was set back."""
    return abs(now_ms - record.last_ms) >= FAILURE_TTL_MS
