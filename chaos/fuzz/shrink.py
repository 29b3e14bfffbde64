"""Shrink a failing input with delta debugging (ddmin), within a budget of trials.

See Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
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
    return _Shrinker(fails, trials_max).run(tuple(items))


class _Shrinker:
    def __init__(self, fails: Callable[[tuple[T, ...]], bool], trials_max: int) -> None:
        self._fails: Callable[[tuple[object, ...]], bool] = fails  # type: ignore[assignment]
        self._trials_left = trials_max

    def run(self, items: tuple[T, ...]) -> tuple[T, ...]:
        parts = 2
        if items and self._still_fails(()):
            return ()
        while len(items) >= 2 and self._trials_left > 0:
            smaller = self._without_one_part(items, parts)
            if smaller is not None:
                items, parts = smaller, max(2, min(parts - 1, len(smaller)))
            elif parts >= len(items):
                break
            else:
                parts = min(len(items), parts * 2)
        return items

    def _without_one_part(self, items: tuple[T, ...], parts: int) -> tuple[T, ...] | None:
        """Split `items` into `parts` chunks, and return it without the first chunk whose removal still fails."""
        size = len(items)
        for number in range(parts):
            first, last = number * size // parts, (number + 1) * size // parts
            smaller = items[:first] + items[last:]
            if first < last and smaller and self._still_fails(smaller):
                return smaller
        return None

    def _still_fails(self, items: tuple[T, ...]) -> bool:
        if self._trials_left <= 0:
            return False
        self._trials_left -= 1
        return self._fails(items)
