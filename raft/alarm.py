from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from raft.protocols import Clock

_DELAY_MAX_S = 3600.0


class TimerHandle(Protocol):
    """A pending timer."""

    def cancel(self) -> None:
        """Cancel the timer."""
        ...


class DeadlineTimer:
    """A timer that calls `callback` at or after the earliest deadline that was set.

    Moving the deadline later does not reset the underlying timer. It fires early, and `callback` sets the next
    deadline. This makes frequent moves, such as one per heartbeat, cost a single comparison.

    Args:
        call_later: Starts a timer, given a delay in seconds and a function.
        callback: Called after the timer has been cleared.
    """

    def __init__(
        self, clock: Clock, call_later: Callable[[float, Callable[[], None]], TimerHandle], callback: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._call_later = call_later
        self._callback = callback
        self._handle: TimerHandle | None = None
        self.deadline_ns = 0

    def fire_by(self, deadline_ns: int) -> None:
        """Make the timer fire no later than `deadline_ns`."""
        if self._handle is not None:
            if self.deadline_ns <= deadline_ns:
                return
            self._handle.cancel()
        self.deadline_ns = deadline_ns
        delay_s = min(max(0.0, (deadline_ns - self._clock.now_ns()) / 1e9), _DELAY_MAX_S)
        self._handle = self._call_later(delay_s, self._fire)

    def cancel(self) -> None:
        """Clear the timer."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self) -> None:
        self._handle = None
        self._callback()
