from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Final, Literal

from chaos.sim.handles import SimHandle

Policy = Literal["fifo", "random", "pct"]
Choose = Callable[[deque[Any]], SimHandle]
"""Removes and returns the next handle from a non-empty ready queue."""

PCT_CHANGES: Final = 12
"""Number of priority change points in a `pct` run."""
PCT_CHOICES: Final = 4_000
"""Approximate number of scheduling decisions in a run. The change points are spread over this range."""
PCT_FAIR: Final = 200
"""Every this many decisions the oldest handle runs, so that a busy-waiting task cannot starve the others."""
CALLBACK_PRIORITY: Final = 0.5
"""The priority of all plain callbacks, in the middle of the range for tasks."""


class RandomOrder:
    """Pick a ready handle uniformly at random. If it is a plain callback, run the oldest plain callback instead."""

    def __init__(self, rng: Random) -> None:
        self._random = rng.random

    def choose(self, ready: deque[Any]) -> SimHandle:
        """Remove and return the next handle."""
        index = int(self._random() * len(ready))
        if ready[index].task is None:
            drawn, index = index, 0
            while index < drawn and ready[index].task is not None:
                index += 1
        return _pop_at(ready, index)


class PctOrder:
    """Probabilistic concurrency testing (PCT): strict random priorities with a few change points.

    Each task gets a random priority, and the lowest value runs first. At each change point, the task that would run
    next is moved behind all others.
    """

    def __init__(self, rng: Random) -> None:
        self._random = rng.random
        self._priorities: dict[int, float] = {}
        self._changes = sorted((rng.randrange(PCT_CHOICES) for _ in range(PCT_CHANGES)), reverse=True)
        self._last = 1.0
        self._choices = 0

    def choose(self, ready: deque[Any]) -> SimHandle:
        """Remove and return the next handle."""
        self._choices += 1
        if self._choices % PCT_FAIR == 0:
            return _pop_at(ready, 0)
        if self._changes and self._choices >= self._changes[-1]:
            self._changes.pop()
            task = ready[self._first(ready)].task
            if task is not None:
                self._last += 1.0
                self._priorities[task.number] = self._last
        return _pop_at(ready, self._first(ready))

    def _first(self, ready: deque[Any]) -> int:
        """Return the index of the oldest handle with the lowest priority value."""
        priorities = [self._priority(handle) for handle in ready]
        return priorities.index(min(priorities))

    def _priority(self, handle: SimHandle) -> float:
        task = handle.task
        if task is None:
            return CALLBACK_PRIORITY
        found = self._priorities.get(task.number)
        if found is None:
            found = self._priorities[task.number] = self._random()
        return found


def _pop_at(ready: deque[Any], index: int) -> SimHandle:
    handle: SimHandle = ready[index]
    del ready[index]
    return handle


def chooser(policy: Policy, rng: Random) -> Choose:
    """Return the selection function for a policy."""
    if policy == "fifo":
        return deque.popleft
    assert policy in ("random", "pct"), f"unknown policy {policy!r}"
    return (RandomOrder if policy == "random" else PctOrder)(rng).choose
