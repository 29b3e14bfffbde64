"""Shrink a failing input with delta debugging (ddmin), within a budget of trials.

See Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TypeVar

T = TypeVar("T")

TRIALS_MAX = 64


def shrink(items: Sequence[T], fails: Callable[[tuple[T, ...]], bool], trials_max: int = TRIALS_MAX) -> tuple[T, ...]:
    """Return a subsequence of `items` that still fails and from which no single item can be removed.

    Args:
        items: An input that fails.
        fails: Runs one trial. It must be deterministic.
        trials_max: After this many trials, return the smallest failing input found so far.
    """
    trials = iter(range(trials_max))

    def still_fails(candidate: tuple[T, ...]) -> bool:
        return next(trials, None) is not None and fails(candidate)

    kept, parts = tuple(items), 2
    if kept and still_fails(()):
        return ()
    while len(kept) >= 2:
        bounds = [number * len(kept) // parts for number in range(parts + 1)]
        candidates = (kept[:first] + kept[last:] for first, last in pairwise(bounds))
        if smaller := next(filter(still_fails, candidates), None):
            kept, parts = smaller, max(2, min(parts - 1, len(smaller)))
        elif parts >= len(kept):
            break
        else:
            parts = min(len(kept), parts * 2)
    return kept
