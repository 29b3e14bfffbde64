from __future__ import annotations

from typing import Final

from scheduler.model import ResolvedJob

REQUEST_SIZES_MAX: Final = 64
"""Only the most frequent request sizes are used."""

RequestSize = tuple[int, int]
"""Millicores, thousandths of a GPU."""


class GpuDemand:
    """The typical GPU demand, against which fragmentation is measured: allocation counts by request size.

    Finished jobs count until they are garbage collected, so this covers about the last hour. Counts are rounded down to
    powers of two, so that cached scores survive most submissions.
    """

    def __init__(self) -> None:
        self._jobs: dict[int, tuple[RequestSize, int]] = {}
        self._counts: dict[RequestSize, int] = {}
        self._cached: tuple[tuple[int, int, int], ...] = ()
        self._is_stale = False

    def put(self, number: int, spec: ResolvedJob) -> None:
        """Add or update a job."""
        size = spec.cpu_millicores, spec.gpu_thousandths
        if self._jobs.get(number) != (size, spec.replicas):
            self.drop(number)
            if spec.gpu_thousandths and spec.replicas:
                self._jobs[number] = size, spec.replicas
                self._count(size, spec.replicas)

    def drop(self, number: int) -> None:
        """Remove a job."""
        if number in self._jobs:
            size, count = self._jobs.pop(number)
            self._count(size, -count)

    def _count(self, size: RequestSize, more: int) -> None:
        before = self._counts.pop(size, 0)
        if before + more:
            self._counts[size] = before + more
        if before.bit_length() != (before + more).bit_length():
            self._is_stale = True

    def sizes(self) -> tuple[tuple[int, int, int], ...]:
        """Return (millicores, thousandths, count), most frequent first. The object changes only if its value does."""
        if self._is_stale:
            self._is_stale = False
            rounded = [(*size, 1 << count.bit_length() - 1) for size, count in self._counts.items()]
            now = tuple(sorted(rounded, key=lambda each: (-each[2], each))[:REQUEST_SIZES_MAX])
            self._cached = self._cached if now == self._cached else now
        return self._cached
