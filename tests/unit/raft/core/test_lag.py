"""A replica lags once a committed entry has waited too long, however many entries it lacks."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raft.core.lag import LagTimer

LIMIT = 100


def verdicts(done_at: Callable[[int], int], committed_at: Callable[[int], int]) -> list[bool]:
    """Return whether the replica lags at each instant of twenty limits."""
    timer, lagging = LagTimer(), []
    for now in range(20 * LIMIT):
        timer.update(now, done_at(now), committed_at(now), LIMIT)
        lagging.append(timer.is_lagging)
    return lagging


def test_idle_replica_never_lags() -> None:
    assert not any(verdicts(lambda _: 7, lambda _: 7))


def test_one_missing_entry_is_lag_until_it_is_applied() -> None:
    lagging = verdicts(lambda now: 7 if now < 3 * LIMIT else 8, lambda _: 8)
    assert lagging == [False] * LIMIT + [True] * 2 * LIMIT + [False] * 17 * LIMIT


@pytest.mark.parametrize("delay", [1, LIMIT - 1, LIMIT + 1, 3 * LIMIT])
def test_verdict_does_not_flap_under_steady_load(delay: int) -> None:
    lagging = verdicts(lambda now: 1000 * max(0, now - delay), lambda now: 1000 * now)
    assert lagging == sorted(lagging)
    assert lagging[-1] == (delay > LIMIT)


def test_replica_recovers_under_load_without_ever_having_everything() -> None:
    lagging = verdicts(lambda now: 0 if now < 3 * LIMIT else now - 5, lambda now: now)
    assert lagging[2 * LIMIT]
    assert not any(lagging[4 * LIMIT :])


def test_own_stall_is_not_lag() -> None:
    timer = LagTimer()
    timer.update(0, 7, 8, LIMIT)
    timer.update(50 * LIMIT, 7, 8, LIMIT)
    assert not timer.is_lagging
    assert not timer.is_stuck


def test_slow_replica_is_not_stuck() -> None:
    timer = LagTimer()
    for now in range(3 * LIMIT):
        timer.update(now, now, 1_000_000, LIMIT)
    assert timer.is_lagging
    assert not timer.is_stuck
