"""The median of repeated measurements, which is formatted with their range."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Self


class Spread(float):
    """A median. Arithmetic uses only the median, while a format string also shows the range, if there is one.

    Example:
        >>> f"{Spread([30, 10, 14]):.0f} ms, {Spread([7]):.0f} ms"
        '14 (10 to 30) ms, 7 ms'
    """

    low: float
    high: float

    def __new__(cls, values: Sequence[float]) -> Self:
        """Summarize at least one value."""
        spread = super().__new__(cls, median(values))
        spread.low, spread.high = min(values), max(values)
        return spread

    def __format__(self, spec: str) -> str:
        if spec in ("", ","):  # a count stays whole, unless it is the median of an even number of runs
            spec = ",.10g"
        middle, low, high = (format(float(value), spec) for value in (self, self.low, self.high))
        return middle if low == high else f"{middle} ({low} to {high})"
