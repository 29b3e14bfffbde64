"""A wall clock that knows its error, like TrueTime (Corbett et al., "Spanner", OSDI 2012, §3)."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import cache
from typing import Final

from msgspec import Struct

TIME_ERROR: Final = 5
"""What adjtimex(2) returns if the clock is not synchronised."""
GROWTH_US: Final = 500
"""The kernel adds this to ``maxerror`` at the end of each second, so the value can be that much too low."""


class _Timex(ctypes.Structure):
    """``struct timex`` up to the field that is read, with room for the rest."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("rest", ctypes.c_char * 256),
    )


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def kernel_error_us() -> int | None:
    """Return the kernel's bound on the wall clock's error, or None if it is unsynchronised or cannot be read."""
    timex = _Timex()  # mode 0 only reads
    if _libc().adjtimex(ctypes.byref(timex)) in (TIME_ERROR, -1):
        return None
    return int(timex.maxerror) + GROWTH_US


class Interval(Struct, frozen=True, gc=False):
    """A range of Unix times in microseconds that contains the true time."""

    earliest_us: int
    latest_us: int

    @property
    def error_us(self) -> int:
        """Half of the width: ε."""
        return (self.latest_us - self.earliest_us) // 2


class BoundedClock:
    """The wall clock with its error.

    Args:
        wall_ns: Returns Unix time in nanoseconds.
        estimate_us: Returns the machine's own error bound, like `kernel_error_us`.
        configured_us: An error bound to trust instead, or 0.
    """

    def __init__(self, wall_ns: Callable[[], int], estimate_us: Callable[[], int | None], configured_us: int) -> None:
        self._wall_ns = wall_ns
        self._estimate_us = estimate_us
        self._configured_us = configured_us

    def wall_us(self) -> int:
        """Return the best guess of the Unix time in microseconds."""
        return self._wall_ns() // 1000

    def now(self) -> Interval | None:
        """Return an interval that contains the true time, or None if the error is unknown."""
        wall_us, error_us = self.wall_us(), self._configured_us or self._estimate_us()
        return None if error_us is None else Interval(wall_us - error_us, wall_us + error_us)
