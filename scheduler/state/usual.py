from __future__ import annotations

from typing import Final

from scheduler.model import ResolvedJob

KINDS_MAX: Final = 64
"""Only the most frequent request sizes are used."""

Kind = tuple[int, int]
"""Millicores, thousandths of a GPU."""


class Usual:
    """The typical GPU demand, against which fragmentation is measured: allocation counts by request size.

    Finished jobs count until they are garbage collected, so this covers about the last hour. Counts are rounded down to
    powers of two, so that cached scores survive most submissions.
    """

    def __init__(self) -> None:
        self._jobs: dict[int, tuple[Kind, int]] = {}
        self._counts: dict[Kind, int] = {}
        self._shown: tuple[tuple[int, int, int], ...] = ()
        self._is_stale = False

    def put(self, number: int, spec: ResolvedJob) -> None:
        """Add or update a job."""
        kind = spec.cpu_millicores, spec.gpu_thousandths
        if self._jobs.get(number) != (kind, spec.replicas):
            self.drop(number)
            if spec.gpu_thousandths and spec.replicas:
                self._jobs[number] = kind, spec.replicas
                self._count(kind, spec.replicas)

    def drop(self, number: int) -> None:
        """Remove a job."""
        if number in self._jobs:
            kind, count = self._jobs.pop(number)
            self._count(kind, -count)

    def _count(self, kind: Kind, more: int) -> None:
        before = self._counts.pop(kind, 0)
        if before + more:
            self._counts[kind] = before + more
        if before.bit_length() != (before + more).bit_length():
            self._is_stale = True

    def kinds(self) -> tuple[tuple[int, int, int], ...]:
        """Return (millicores, thousandths, count), most frequent first. The object changes only if its value does."""
        if self._is_stale:
            self._is_stale = False
            rounded = [(*kind, 1 << count.bit_length() - 1) for kind, count in self._counts.items()]
            now = tuple(sorted(rounded, key=lambda each: (-each[2], each))[:KINDS_MAX])
            self._shown = self._shown if now == self._shown else now
        return self._shown
