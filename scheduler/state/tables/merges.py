"""Version vectors of available jobs, their merge histories, and how far each origin has been merged."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.provisional import MergeDecision
from scheduler.state.pages import NamedRows, Section

DECISIONS_KEPT: Final = 64
SPECS_KEPT: Final = 8
"""Only this many of a job's decisions keep the losing specification."""
ORIGINS_KEPT: Final = 16
TOMBSTONES_MAX: Final = 10_000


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


class JobVector(Struct, frozen=True, gc=False, array_like=True):
    """A job's version vector and merge history. After the job is garbage collected, it remains as a tombstone."""

    job: str
    edited_index: int = 0
    """The log index of the last edit that was made with a quorum."""
    origins: tuple[Progress, ...] = ()
    winner: Winner = Winner()
    decisions: tuple[MergeDecision, ...] = ()

    def progress(self, origin: str) -> Progress:
        """Return what has been decided for an origin."""
        return next((each for each in self.origins if each.origin == origin), Progress(origin))

    def updated(self, progress: Progress, decisions: Sequence[MergeDecision]) -> JobVector:
        """Return the vector with an origin's new progress and more decisions, within the limits."""
        origins = (*(each for each in self.origins if each.origin != progress.origin), progress)
        kept = [*self.decisions, *decisions][-DECISIONS_KEPT:]
        for position in [position for position, each in enumerate(kept) if each.spec is not None][:-SPECS_KEPT]:
            kept[position] = replace(kept[position], spec=None)
        return replace(self, origins=origins[-ORIGINS_KEPT:], decisions=tuple(kept))


class MergeTable:
    """The replicated data of available mode. It is empty in a cluster without available jobs."""

    def __init__(self) -> None:
        self.vectors: NamedRows[JobVector] = NamedRows(JobVector, lambda row: row.job)
        self.origins: NamedRows[tuple[str, int]] = NamedRows(tuple[str, int], lambda row: row[0])
        """(origin, the provisional index up to which everything has been merged)."""

    def merged_upto(self, origin: str) -> int:
        """Return the provisional index up to which an origin has been merged, or 0."""
        return (self.origins.get(origin) or (origin, 0))[1]

    def note_edit(self, job: str, index: int, *, available: bool) -> None:
        """Record an edit that was made with a quorum, if the job is or ever was available."""
        if available or job in self.vectors:
            self.vectors.put(replace(self.vectors.get(job) or JobVector(job), edited_index=index))

    def prune(self, jobs: Container[str]) -> None:
        """Remove the oldest tombstones beyond `TOMBSTONES_MAX`. `jobs` holds the IDs of the existing jobs."""
        if len(self.vectors) > TOMBSTONES_MAX:
            tombstones = [vector for vector in self.vectors if vector.job not in jobs]
            tombstones.sort(key=lambda each: max((each.edited_index, *(last.index for last in each.decisions[-1:]))))
            for vector in tombstones[:-TOMBSTONES_MAX]:
                self.vectors.remove(vector.job)

    def rebuild(self) -> None:
        """Rebuild the derived data after loading."""
        self.vectors.rebuild()
        self.origins.rebuild()

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"merges/vectors": self.vectors.rows, "merges/origins": self.origins.rows}
