"""Decide whether the samples of a soak run show growth.

The run is split into thirds, each summarised by its median. The first third is warm-up, in which caches and retained
history fill. A series grows if the last third exceeds the middle one by more than its tolerance.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

from msgspec import Struct

Series = Sequence[tuple[float, float]]
"""(seconds since the start, value)."""

RSS, DESCRIPTORS, DISK, LATENCY = "RSS (MiB)", "descriptors", "disk (MiB)", "latency (ms)"
TOLERANCES: Final = {RSS: (2.0, 0.03), DESCRIPTORS: (8.0, 0.0), DISK: (1.0, 0.1), LATENCY: (100.0, 0.5)}
"""Allowed growth by metric: the larger of an amount and a fraction of the middle third.

Descriptors move with leadership and agent sessions. A sandboxer's journal grows by 1 MiB between compactions.
"""


class Figure(Struct, frozen=True):
    """The medians of one series in each third of the run. None means that a third has no sample."""

    metric: str
    subject: str
    first: float | None
    middle: float | None
    last: float | None
    verdict: str
    """``ok``, ``grows`` or ``no samples``."""


def judge(samples: Mapping[tuple[str, str], Series], duration_s: float) -> list[Figure]:
    """Summarise each series, keyed by (metric, subject)."""
    figures = []
    for (metric, subject), series in sorted(samples.items()):
        thirds = [[value for at_s, value in series if min(2, int(3 * at_s / duration_s)) == n] for n in range(3)]
        first, middle, last = (round(median(values), 2) if values else None for values in thirds)
        amount, fraction = TOLERANCES[metric]
        if middle is None or last is None:
            verdict = "no samples"
        else:
            verdict = "grows" if last - middle > max(amount, fraction * middle) else "ok"
        figures.append(Figure(metric, subject, first, middle, last, verdict))
    return figures
