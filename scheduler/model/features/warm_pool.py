"""Size a warm pool from the measured arrival rate λ and cold start time T.

A pool replaces each member that is taken, and a replacement takes T. By Little's law, λ·T replacements are under way on
average, so the pool needs at least that many members.
"""

from __future__ import annotations

from math import ceil, exp, sqrt
from typing import Final

HEADROOM: Final = 1.2
DEVIATIONS: Final = 2.0
"""With Poisson arrivals, the number of replacements under way has a standard deviation of √(λ·T)."""
COLD_WEIGHT: Final = 0.2
"""The weight of the newest cold start in the mean."""
IDLE_ARRIVALS: Final = 0.05
"""Below this many arrivals per window, the demand counts as gone. One arrival decays to it in three windows."""


class PoolSizer:
    """Exponentially weighted means of λ and T. Times are monotonic seconds.

    Args:
        window_s: The time constant of λ.

    Attributes:
        cold_s: T, or 0 before the first cold start.
    """

    def __init__(self, window_s: float) -> None:
        self.cold_s = 0.0
        self._window_s = window_s
        self._arrivals = 0.0
        self._last_s = 0.0

    def add_arrivals(self, now_s: float, count: int = 1) -> None:
        """Count demands for a member."""
        self._arrivals, self._last_s = self._recent(now_s) + count, now_s

    def add_cold_start(self, duration_s: float) -> None:
        """Count the time that it took to create a member."""
        self.cold_s += (duration_s - self.cold_s) * (COLD_WEIGHT if self.cold_s else 1)

    def rate(self, now_s: float) -> float:
        """Return λ, per second."""
        recent = self._recent(now_s)
        return recent / self._window_s if recent >= IDLE_ARRIVALS else 0.0

    def size(self, now_s: float) -> int:
        """Return the pool's size: 1.2·λ·T, or two standard deviations above λ·T if that is more."""
        mean = self.rate(now_s) * self.cold_s
        return ceil(max(HEADROOM * mean, mean + DEVIATIONS * sqrt(mean)))

    def _recent(self, now_s: float) -> float:
        return self._arrivals * exp(min(0, self._last_s - now_s) / self._window_s)
