"""In which order the loop runs what is ready.

Owns: the three policies.  Must not know: what the handles do, or time.

What is ready waits in a deque, as asyncio's does.  `fifo` is asyncio's own order.  The others choose where several
handles wait, and reorder *tasks* only: that plain callbacks run in the order of their `call_soon` is documented, that
tasks wake in any order is not.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Final, Literal

from chaos.sim.handles import SimHandle

Policy = Literal["fifo", "random", "pct"]
Choose = Callable[[deque[Any]], SimHandle]
"""Takes the next handle out of those that wait, which are at least one."""

PCT_CHANGES: Final = 12
"""How often a run of `pct` lowers the priority of the task that would run next."""
PCT_CHOICES: Final = 4_000
"""About as many choices as a run has: the changes are spread over them."""
PCT_FAIR: Final = 200
"""Once in so many choices the oldest goes first: strict priorities could starve a task that others wait for
actively."""
PLAIN: Final = 0.5
"""The one priority of plain callbacks, in the middle of the tasks'."""


class RandomOrder:
    """Any task, or the oldest plain callback, each as likely as the others that wait."""

    def __init__(self, dice: Random) -> None:
        self._random = dice.random

    def choose(self, ready: deque[Any]) -> SimHandle:
        """Take the next."""
        place = int(self._random() * len(ready))
        if ready[place].task is None:
            drawn, place = place, 0
            while place < drawn and ready[place].task is not None:
                place += 1
        return _taken(ready, place)


class PctOrder:
    """Strict random priorities with a few changes (probabilistic concurrency testing).

    Every task gets a random priority when it first waits beside others; the lowest runs.  At a few random choices the
    one that would run is put behind all others.
    """

    def __init__(self, dice: Random) -> None:
        self._random = dice.random
        self._priorities: dict[int, float] = {}
        self._changes = sorted((dice.randrange(PCT_CHOICES) for _ in range(PCT_CHANGES)), reverse=True)
        self._last = 1.0
        self._choices = 0

    def choose(self, ready: deque[Any]) -> SimHandle:
        """Take the next."""
        self._choices += 1
        if self._choices % PCT_FAIR == 0:
            return _taken(ready, 0)
        if self._changes and self._choices >= self._changes[-1]:
            self._changes.pop()
            task = ready[self._first(ready)].task
            if task is not None:
                self._last += 1.0
                self._priorities[task.number] = self._last
        return _taken(ready, self._first(ready))

    def _first(self, ready: deque[Any]) -> int:
        """Where the one of the lowest priority waits, the oldest of several."""
        priorities = [self._priority(handle) for handle in ready]
        return priorities.index(min(priorities))

    def _priority(self, handle: SimHandle) -> float:
        task = handle.task
        if task is None:
            return PLAIN
        found = self._priorities.get(task.number)
        if found is None:
            found = self._priorities[task.number] = self._random()
        return found


def _taken(ready: deque[Any], place: int) -> SimHandle:
    handle: SimHandle = ready[place]
    del ready[place]
    return handle


def chooser(policy: Policy, dice: Random) -> Choose:
    """How the next is chosen under that policy; only `fifo` throws no dice."""
    if policy == "fifo":
        return deque.popleft
    assert policy in ("random", "pct"), f"there is no policy {policy!r}"
    return (RandomOrder if policy == "random" else PctOrder)(dice).choose
