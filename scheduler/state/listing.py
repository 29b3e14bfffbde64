from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
import numpy as np

from scheduler.model import allocation_id
from scheduler.state.allocations import NONE, STATES, AttemptTable
from scheduler.state.books import StateStore
from scheduler.state.columns import Int64s
from scheduler.state.jobs import JobRecord

LISTING_BATCH: Final = 128
"""Allocations encoded at a time. One batch takes a fraction of a millisecond."""


class AllocationListing:
    """The allocations of one job at one moment, including surplus ones that still have an attempt.

    Read it at once, or call `freeze` to read it later or in another thread.
    """

    def __init__(self, store: StateStore, job: JobRecord) -> None:
        self._attempts = store.attempts
        self._names: Sequence[str] = store.nodes.names  # append-only
        self._job = (job.namespace, job.name)
        kept = np.flatnonzero((job.newest != NONE) | (np.arange(len(job.newest)) < job.replicas))
        self._ordinals, self._rows = kept, job.newest[kept]
        waiting = np.zeros(len(job.newest) + 1, dtype=bool)
        waiting[list(job.pending.ready())] = True
        waiting[list(job.pending.in_backoff())] = True
        self._waiting = waiting[kept]

    def freeze(self) -> None:
        """Take a snapshot of the attempts."""
        self._attempts = self._attempts.snapshot()

    def __len__(self) -> int:
        return len(self._ordinals)

    def part(self, first: int, end: int) -> list[dict[str, Any]]:
        """Return the entries in ``[first, end)``, in order of their ordinals."""
        rows = self._rows[first:end]
        described = iter(describe_attempts(self._attempts, self._names, self._job, rows[rows != NONE]))
        found = []
        for ordinal, row, waits in zip(
            self._ordinals[first:end].tolist(), rows.tolist(), self._waiting[first:end].tolist(), strict=True
        ):
            one = next(described) if row != NONE else _unplaced(allocation_id(*self._job, ordinal))
            one["waiting"] = waits
            one["previous"] = self._older(row)
            found.append(one)
        return found

    def all(self) -> list[dict[str, Any]]:
        """Return all entries."""
        return self.part(0, len(self))

    def json(self) -> bytes:
        """Return all entries as a JSON array, encoded in batches."""
        return b"[" + b",".join(self._encoded()) + b"]"

    def _encoded(self) -> Iterator[bytes]:
        for first in range(0, len(self), LISTING_BATCH):
            yield msgspec.json.encode(self.part(first, first + LISTING_BATCH))[1:-1]

    def _older(self, row: int) -> list[dict[str, Any]]:
        older = [] if row == NONE else self._attempts.chain(self._attempts.previous(row))
        if not older:
            return []
        return describe_attempts(self._attempts, self._names, self._job, np.array(older, dtype=np.int64))


def describe_attempts(
    attempts: AttemptTable, names: Sequence[str], job: tuple[str, str], rows: Int64s
) -> list[dict[str, Any]]:
    """Describe attempts of the job (namespace, name), in the order of `rows`. `names` are the node names."""
    columns = (attempts.ordinal, attempts.node, attempts.epoch, attempts.attempt, attempts.pid)
    values = zip(
        rows.tolist(), attempts.states(rows).tolist(), *(c.gather(rows).tolist() for c in columns), strict=True
    )
    found = []
    for row, code, ordinal, slot, epoch, attempt, pid in values:
        end = attempts.exits.get(row)
        found.append({
            "id": allocation_id(*job, ordinal), "node": names[slot], "epoch": epoch, "attempt": attempt,
            "state": STATES[code].value, "pid": pid or None, "cgroup": attempts.cgroups.get(row),
            "exit": None if end is None else msgspec.to_builtins(end),
        })  # fmt: skip
        if (gpus := attempts.gpus.get(row)) is not None:
            found[-1]["gpus"] = list(gpus.devices)
    return found


def allocation(store: StateStore, allocation: str) -> dict[str, Any] | None:
    """Describe one allocation, or return None if it does not exist."""
    job, ordinal = store.locate(allocation)
    if job is None or (ordinal >= job.replicas and job.newest_row(ordinal) == NONE):
        return None
    row = job.newest_row(ordinal)
    rows = store.attempts.chain(row)
    described = describe_attempts(
        store.attempts, store.nodes.names, (job.namespace, job.name), np.array(rows, dtype=np.int64)
    )
    newest = described[0] if described else _unplaced(allocation)
    return {**newest, "waiting": ordinal in job.pending, "previous": described[1:]}


def _unplaced(allocation: str) -> dict[str, Any]:
    return {
        "id": allocation, "node": None, "epoch": 0, "attempt": 0, "state": "pending",
        "pid": None, "cgroup": None, "exit": None,
    }  # fmt: skip
