"""Decide whether the samples of a soak run show growth, and whether its traffic flowed.

The run is split into thirds, each summarised by its median. The first third is warm-up, in which caches and retained
history fill. A series grows if the last third exceeds the middle one by more than its tolerance.

Descriptors and kernel objects vary with the jobs that are running, which would hide a rare leak. They are therefore
also compared between the idle cluster before and after the run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

from msgspec import Struct

Key = tuple[str, str]
"""(metric, subject)."""
Series = Sequence[tuple[float, float]]
"""(seconds since the start, value)."""

RSS, DESCRIPTORS, DISK, LATENCY = "RSS (MiB)", "descriptors", "disk (MiB)", "latency (ms)"
KERNEL: Final = "kernel objects"
TOLERANCES: Final = {
    RSS: (2.0, 0.0),
    DESCRIPTORS: (8.0, 0.0),
    DISK: (0.15, 0.1),
    LATENCY: (100.0, 0.5),
    KERNEL: (8.0, 0.5),
}
"""Allowed growth by metric: the larger of an amount and a fraction of the middle third.

Descriptors move with leadership and agent sessions. A sandboxer's journal grows by about 0.1 MiB between compactions.
"""
LEFT_BEHIND_MAX: Final = {KERNEL: 0, DESCRIPTORS: 8}
"""By how much the idle cluster after the run may exceed the one before it."""

ROUNDS: Final = "rounds completed"
GATEWAY: Final = "requests through the gateway, a frontend and a backend"
BETWEEN_NODES: Final = "of these, with frontend and backend on different nodes"
BY_NAME: Final = "calls from a batch job to a new service, by name"
NEW_ROUTE: Final = "requests through a new route"
SUCCESS_MIN: Final = 0.8
"""The fraction of rounds and of requests that must succeed. Faults interrupt some."""


class Figure(Struct, frozen=True):
    """One series: its value in the idle cluster, its median in each third and its maximum. None means no sample."""

    metric: str
    subject: str
    before: float | None
    first: float | None
    middle: float | None
    last: float | None
    peak: float | None
    after: float | None
    verdict: str
    """``ok``, ``grows``, ``left behind`` or ``no samples``."""


class Flow(Struct, frozen=True):
    """The successes of one kind of traffic in each third."""

    kind: str
    first: int
    middle: int
    last: int
    attempts: int | None
    verdict: str
    """``ok``, ``stopped`` or ``too many failures``."""


def judge(
    samples: Mapping[Key, Series], duration_s: float, before: Mapping[Key, float], after: Mapping[Key, float]
) -> list[Figure]:
    """Summarise each series. `before` and `after` are samples of the idle cluster."""
    figures = []
    for key in sorted({*samples, *before}):
        metric, series = key[0], samples.get(key, ())
        thirds = [[value for at_s, value in series if _third(at_s, duration_s) == n] for n in range(3)]
        first, middle, last = (median(values) if values else None for values in thirds)
        amount, fraction = TOLERANCES[metric]
        if middle is None or last is None or (metric in LEFT_BEHIND_MAX and not (key in before and key in after)):
            verdict = "no samples"
        elif last - middle > max(amount, fraction * middle):
            verdict = "grows"
        elif metric in LEFT_BEHIND_MAX and after[key] - before[key] > LEFT_BEHIND_MAX[metric]:
            verdict = "left behind"
        else:
            verdict = "ok"
        peak = max((value for _, value in series), default=None)
        figures.append(Figure(*key, before.get(key), first, middle, last, peak, after.get(key), verdict))
    return figures


def judge_traffic(
    successes: Mapping[str, Sequence[float]], attempts: Mapping[str, int], duration_s: float
) -> list[Flow]:
    """Require every kind of traffic in every third, because a cluster that does nothing also leaks nothing."""
    flows = []
    for kind in (ROUNDS, BY_NAME, NEW_ROUTE, GATEWAY, BETWEEN_NODES):
        thirds = [_third(at_s, duration_s) for at_s in successes.get(kind, ())]
        first, middle, last = (thirds.count(n) for n in range(3))
        if not (first and middle and last):
            verdict = "stopped"
        else:
            verdict = "too many failures" if len(thirds) < SUCCESS_MIN * attempts.get(kind, 0) else "ok"
        flows.append(Flow(kind, first, middle, last, attempts.get(kind), verdict))
    return flows


def _third(at_s: float, duration_s: float) -> int:
    return min(2, int(3 * at_s / duration_s))
