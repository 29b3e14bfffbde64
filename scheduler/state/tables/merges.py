"""Version vectors of available jobs, their merge histories, and how far each origin has been merged."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.resources import Amounts
from scheduler.model.limits import TOMBSTONES_MAX
from scheduler.model.provisional import MergeDecision
from scheduler.model.shares import namespace_of
from scheduler.state.pages import NamedRows, Section
from scheduler.state.tables.usage import ChargedRows, LimitUsage, encoded_bytes, overflow

DECISIONS_KEPT: Final = 64
SPECS_KEPT: Final = 8
"""Only this many of a job's decisions keep the losing specification."""
ORIGINS_KEPT: Final = 16


class Progress(Struct, frozen=True, gc=False, array_like=True):
    """The provisional indexes up to which one origin's edits and attempts of a job have been decided."""

    origin: str
    edits: int = 0
    attempts: int = 0


class Winner(Struct, frozen=True, gc=False, array_like=True):
    """The last provisional edit that was applied to a job, and the log `index` at which that happened."""

    hlc: int = 0
    origin: str = ""
    index: int = 0
    subject: str = ""
    request_id: str = ""


class JobVector(Struct, frozen=True, gc=False, array_like=True):
    """A job's version vector and merge history. After the job is garbage collected, it remains as a tombstone."""

    job: str
    edited_index: int = 0
    """The log index of the last edit that was made with a quorum."""
    origins: tuple[Progress, ...] = ()
    winner: Winner = Winner()
    decisions: tuple[MergeDecision, ...] = ()

    @property
    def changed_index(self) -> int:
        """The log index of the last edit or decision."""
        return max((self.edited_index, *(last.index for last in self.decisions[-1:])))

    def charge(self) -> tuple[str, Amounts]:
        """Return the namespace, and what the history counts against the limits."""
        return namespace_of(self.job), {"merge-bytes": encoded_bytes(self.decisions) if self.decisions else 0}

    def progress(self, origin: str) -> Progress:
        """Return how far an origin's edits and attempts have been decided."""
        return next((progress for progress in self.origins if progress.origin == origin), Progress(origin))

    def updated(self, progress: Progress, decisions: Sequence[MergeDecision]) -> JobVector:
        """Return the vector with an origin's new progress and more decisions, within the limits."""
        origins = (*(other for other in self.origins if other.origin != progress.origin), progress)
        kept = [*self.decisions, *decisions][-DECISIONS_KEPT:]
        for position in [position for position, decision in enumerate(kept) if decision.spec is not None][:-SPECS_KEPT]:
            kept[position] = replace(kept[position], spec=None)
        return replace(self, origins=origins[-ORIGINS_KEPT:], decisions=tuple(kept))


class MergeTable:
    """The replicated data of available mode. It is empty in a cluster without available jobs."""

    def __init__(self, usage: LimitUsage) -> None:
        self.vectors: ChargedRows[JobVector] = ChargedRows(JobVector, lambda row: row.job, usage, JobVector.charge)
        self.origins: NamedRows[tuple[str, int]] = NamedRows(tuple[str, int], lambda row: row[0])
        """(origin, the provisional index up to which everything has been merged)."""

    def merged_upto(self, origin: str) -> int:
        """Return the provisional index up to which an origin has been merged, or 0."""
        return (self.origins.get(origin) or (origin, 0))[1]

    def note_edit(self, job: str, index: int, *, available: bool) -> None:
        """Record an edit that was made with a quorum, if the job is or ever was available."""
        if available or job in self.vectors:
            self.vectors.put(replace(self.vectors.get(job) or JobVector(job), edited_index=index))

    def surplus(self, jobs: Container[str]) -> list[str]:
        """Return the IDs of the tombstones beyond `TOMBSTONES_MAX`. `jobs` holds the IDs of the existing jobs."""
        if len(self.vectors) <= TOMBSTONES_MAX:
            return []
        tombstones = [vector.job for vector in self._oldest_first() if vector.job not in jobs]
        return list(overflow(((namespace_of(job), 1, job) for job in tombstones), TOMBSTONES_MAX))

    def prune(self, jobs: Container[str]) -> None:
        """Remove the `surplus` tombstones."""
        for job in self.surplus(jobs):
            self.vectors.remove(job)

    def trim_histories(self) -> None:
        """Drop the oldest decisions of namespaces that are above their share. A merge cannot be refused instead."""
        usage = self.vectors.usage
        if not any(usage.is_above(namespace, "merge-bytes") for namespace in usage.by_namespace):
            return
        for vector in self._oldest_first():
            decisions = vector.decisions
            while decisions and usage.is_above(namespace_of(vector.job), "merge-bytes"):
                decisions = decisions[(len(decisions) + 1) // 2 :]
                self.vectors.put(replace(vector, decisions=decisions))

    def _oldest_first(self) -> list[JobVector]:
        return sorted(self.vectors, key=lambda vector: vector.changed_index)

    def rebuild(self) -> None:
        """Rebuild the derived data after loading."""
        self.vectors.rebuild()
        self.origins.rebuild()

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"merges/vectors": self.vectors.rows, "merges/origins": self.origins.rows}
