"""Blind time: the periods in which no report of a node could be committed.

It counts against no timer whose expiry stops, fails or takes away something. Such a timer stores only its start, and
gets its end from `BlindTime.deadline_ms`. Moving the timers instead would visit every job that has one, just when the
cluster is recovering. The leader finds the periods: see `scheduler.replication.blindness`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from scheduler.model.commands import Period
from scheduler.state.pages import Section, Value

PERIODS_MAX: Final = 64


class BlindTime:
    """The blind periods, disjoint and in ascending order. All times are Unix milliseconds."""

    def __init__(self) -> None:
        self.periods: tuple[Period, ...] = ()

    def deadline_ms(self, start_ms: int, length_ms: int) -> int:
        """Return when a timer expires that stands still during blind time. One that has expired stays expired."""
        deadline_ms = start_ms + length_ms
        if not self.periods or self.periods[-1][1] <= start_ms:
            return deadline_ms
        for since_ms, until_ms in self.periods:
            paused_ms = max(since_ms, start_ms)
            if paused_ms < min(until_ms, deadline_ms):
                deadline_ms += until_ms - paused_ms
        return deadline_ms

    def add(self, since_ms: int, until_ms: int) -> None:
        """Record a period. It may overlap others, or repeat one."""
        if since_ms >= until_ms:
            return
        periods = []
        for period in self.periods:
            if period[1] < since_ms or until_ms < period[0]:
                periods.append(period)
            else:
                since_ms, until_ms = min(since_ms, period[0]), max(until_ms, period[1])
        periods = sorted([*periods, (since_ms, until_ms)])
        if len(periods) > PERIODS_MAX:
            # Joining the oldest two keeps their total length, so that a very long timer loses nothing.
            (first_since_ms, first_until_ms), (second_since_ms, second_until_ms) = periods[:2]
            periods[:2] = [(second_since_ms - (first_until_ms - first_since_ms), second_until_ms)]
        self.periods = tuple(periods)

    def clock_set_back(self, move: Callable[[int], int]) -> None:
        """Move the periods like the starts of the timers. See `apply.clock_steps`."""
        periods, self.periods = self.periods, ()
        for since_ms, until_ms in periods:
            self.add(move(since_ms), move(until_ms))

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"log/blind_time": Value(tuple[Period, ...], lambda: self.periods, partial(setattr, self, "periods"))}
