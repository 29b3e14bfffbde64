"""Choose which log lines of a system to keep, and mark the places where lines are missing. No I/O.

The lines that explain a failure are those around a start, an exit, a fault or a heal. Each line is ranked by how many
lines of its log lie between it and the nearest such moment. A noisy member thus cannot crowd out a quiet one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Final

from msgspec import Struct

from chaos.trace.sentence import pluralise

MARK_STREAM: Final = "skerry"
_AT: Final = attrgetter("at")


class OutputLine(Struct, frozen=True):
    """A line that an allocation wrote. See `cluster.trace_events.experiments.Output`."""

    allocation: str
    attempt: int
    stream: str
    text: str
    at: float
    earliest: float | None = None


class Omission(Struct, frozen=True):
    """Lines that are missing between two Unix times."""

    attempt: int
    at: float
    until: float
    lines: int = 0
    """How many were read, and did not fit within the limit."""
    why_unread: str = ""

    def describe(self) -> str:
        """Return the text that takes the place of the lines."""
        over_limit = f"{pluralise(self.lines, 'line')} did not fit within the run's limit" if self.lines else ""
        return f"[skerry: output is missing here: {'; '.join(filter(None, (over_limit, self.why_unread)))}]"


class Log:
    """The output of one container of an allocation, over all attempts. The main container's name is ""."""

    def __init__(self, allocation: str, container: str) -> None:
        self.allocation = allocation
        self.container = container
        self.prefix = f"[{container}] " if container else ""
        self.entries: list[OutputLine | Omission] = []
        self.exits_s: list[float] = []
        """When the container wrote its last line before each restart within an attempt."""

    def lines(self) -> list[OutputLine]:
        """Return the lines, with a mark for each omission."""
        return [
            OutputLine(self.allocation, entry.attempt, MARK_STREAM, self.prefix + entry.describe(), entry.at)
            if isinstance(entry, Omission)
            else entry
            for entry in self.entries
        ]

    def distances(self, moments_s: Collection[float]) -> list[int]:
        """Return each entry's distance from the nearest moment, in lines. The entries must be in order."""
        entries = self.entries
        positions = list(
            accumulate((entry.lines if isinstance(entry, Omission) else 1 for entry in entries), initial=0)
        )
        indexes = {0, len(entries)}
        indexes.update(bisect_right(entries, at, key=_AT) for at in (*moments_s, *self.exits_s))
        indexes.update(
            index for index in range(1, len(entries)) if entries[index - 1].attempt != entries[index].attempt
        )
        boundaries = sorted(indexes)
        distances = []
        for index in range(len(entries)):
            following = bisect_left(boundaries, index + 1)
            before, after = positions[boundaries[following - 1]], positions[boundaries[following]]
            distances.append(min(positions[index] - before, after - positions[index + 1]))
        return distances

    def keep_only(self, indexes: Collection[int]) -> None:
        """Replace all other lines with omissions, and merge the omissions that touch."""
        kept: list[OutputLine | Omission] = []
        for index, entry in enumerate(self.entries):
            if index in indexes:
                kept.append(entry)
                continue
            omission = entry if isinstance(entry, Omission) else Omission(entry.attempt, entry.at, entry.at, lines=1)
            last = kept[-1] if kept else None
            if isinstance(last, Omission):
                until, why = max(last.until, omission.until), last.why_unread or omission.why_unread
                kept[-1] = Omission(last.attempt, last.at, until, last.lines + omission.lines, why)
            else:
                kept.append(omission)
        self.entries = kept


def shorten(logs: Sequence[Log], faults_s: Collection[float], lines_max: int) -> None:
    """Leave at most `lines_max` lines in all logs together. Among equally close lines, the earlier ones stay."""
    ranking = []
    for number, log in enumerate(logs):
        log.entries.sort(key=_AT)
        for index, distance in enumerate(log.distances(faults_s)):
            if isinstance(log.entries[index], OutputLine):
                ranking.append((distance, log.entries[index].at, number, index))
    kept: list[set[int]] = [set() for _ in logs]
    for _, _, number, index in sorted(ranking)[:lines_max]:
        kept[number].add(index)
    for log, indexes in zip(logs, kept, strict=True):
        log.keep_only(indexes)
