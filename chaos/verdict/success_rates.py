"""Decide whether an operation succeeds about as often as it did before the faults. No I/O.

Both mistakes are easy to make. With enough retries, even a broken system produces a run of successes. And a few
operations before the faults say little about a system that always refuses some. So a recovery and its absence each need
evidence, and the question can stay open.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

COMPARABLE: Final = 2 / 3
"""A recovered member reaches this share of its earlier success rate."""
DEGRADED: Final = 1 / 2
LUCK: Final = 1e-4
"""The chance that a member with the `DEGRADED` share of its rate produces a given convincing run."""
RUN_MIN: Final = math.ceil(math.log(LUCK, DEGRADED))
"""The shortest convincing run of an operation that always worked."""
LARGE_SAMPLE: Final = 100
"""The rate of this many operations is taken at face value."""
SIGNIFICANT: Final = 0.005
"""The p-value that an accusation needs."""
DISTINCT: Final = 0.05
"""The p-value below which two members have different rates."""


class Tally(Struct, frozen=True):
    """How many operations succeeded."""

    successes: int
    total: int

    @classmethod
    def of(cls, outcomes: Sequence[bool]) -> Tally:
        """Count the outcomes. True is a success."""
        return cls(sum(outcomes), len(outcomes))

    @property
    def rate(self) -> float:
        """The share of successes, or 0 without operations."""
        return self.successes / max(1, self.total)

    @property
    def cautious_rate(self) -> float:
        """1 if nothing failed. Otherwise, the lower end of Wilson's interval for one standard deviation."""
        if self.successes == self.total:
            return 1.0
        return (self.successes + 0.5 - math.sqrt(self.successes * (1 - self.rate) + 0.25)) / (self.total + 1)

    def chance_of(self, other: Tally) -> float:
        """Return the chance that `other` is this bad or worse if both have the same rate (Fisher's exact test)."""
        successes = self.successes + other.successes
        log_all = _log_choose(self.total + other.total, successes)
        return sum(
            math.exp(_log_choose(other.total, count) + _log_choose(self.total, successes - count) - log_all)
            for count in range(max(0, successes - self.total), other.successes + 1)
        )

    def __str__(self) -> str:
        return f"{self.successes:,} of {self.total:,}"


class Baseline(Struct, frozen=True):
    """How well an operation worked at one member before the faults.

    Attributes:
        tally: The operations of that member, and of the members that did about as well.
    """

    rate: float
    tally: Tally

    def is_reached(self, outcomes: Sequence[bool], relapses: int = 0) -> bool:
        """Return whether the outcomes end with a run that luck does not explain. It is safe to ask after each one.

        Args:
            relapses: The failures before these outcomes, but after the member had begun to work again.
        """
        if len(outcomes) >= LARGE_SAMPLE and self.is_comparable(Tally.of(outcomes)):
            return True
        earlier_failures = relapses + since_first_success(outcomes).count(False)
        successes = 0
        for length, is_ok in enumerate(reversed(outcomes[-LARGE_SAMPLE:]), start=1):
            successes += is_ok
            earlier_failures = max(relapses, earlier_failures - (not is_ok))
            run = Tally(successes, length)
            # Failures may come in bursts, so the run must be longer than a pause between two of them.
            if length < min(3 * earlier_failures, LARGE_SAMPLE) or not self.is_comparable(run):
                continue
            # Each earlier failure began another try. With the square, the chances of all tries have a finite sum.
            if _chance_at_most(run, DEGRADED * self.rate) <= LUCK / (1 + earlier_failures) ** 2:
                return True
        return False

    def is_comparable(self, tally: Tally) -> bool:
        """Return whether a rate is high enough, however few operations it has."""
        return tally.rate >= COMPARABLE * self.rate

    def is_missed(self, tally: Tally) -> bool:
        """Return whether a rate is too low, and chance does not explain that."""
        return not self.is_comparable(tally) and self.tally.chance_of(tally) <= SIGNIFICANT


def baselines(members: Sequence[Tally], serving: int) -> list[Baseline]:
    """Return a baseline for each of `serving` members, highest first. Added members get the lowest."""
    best = sorted((tally for tally in members if tally.successes), key=lambda tally: -tally.rate)[:serving]
    found = []
    for own in best:
        alike = [other for other in best if _are_alike(own, other)]
        pooled = Tally(sum(other.successes for other in alike), sum(other.total for other in alike))
        found.append(Baseline(min(own.rate, pooled.cautious_rate), pooled))
    found.sort(key=lambda baseline: -baseline.rate)
    return found + found[-1:] * (serving - len(found))


def since_first_success(outcomes: Sequence[bool]) -> Sequence[bool]:
    """Drop the failures of a member that was still starting."""
    return outcomes[outcomes.index(True) :] if True in outcomes else []


def _are_alike(one: Tally, other: Tally) -> bool:
    worse, better = sorted((one, other), key=lambda tally: tally.rate)
    return better.chance_of(worse) > DISTINCT


def _chance_at_most(run: Tally, rate: float) -> float:
    """Bound the chance of a run at least this good, given a lower true rate (Chernoff's bound)."""
    failures = run.total - run.successes
    log_chance = run.successes * math.log(rate / run.rate)
    if failures:
        log_chance += failures * math.log((1 - rate) / (1 - run.rate))
    return math.exp(log_chance)


def _log_choose(total: int, chosen: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(chosen + 1) - math.lgamma(total - chosen + 1)
