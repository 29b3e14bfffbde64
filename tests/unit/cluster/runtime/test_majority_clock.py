"""Overruling a wall clock that is far from the other replicas'."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from cluster.runtime.majority_clock import ROUND_TRIP_NS_MAX, MajorityClock

S, NOW, DAY = 10**9, 1_800_000_000, 86_400


def clock_of(local_s: int, *peers_s: int, log_s: int = 0, round_trip_ns: int = 1) -> MajorityClock:
    machine = SimpleNamespace(now_ns=lambda: 5, wall_ns=lambda: (NOW + local_s) * S)
    clock = MajorityClock(machine, lambda: (NOW + log_s) * S)
    for number, peer_s in enumerate(peers_s):
        clock.observe(f"n{number}", (NOW + peer_s) * S, round_trip_ns)
    return clock


@pytest.mark.parametrize(
    ("errors_s", "log_s", "expected_s"),
    [
        ((DAY,), 0, DAY),
        ((30, 0, 0), 0, 30),
        ((DAY, 0, 1), 0, 1),
        ((-DAY, 0, 1), 0, 0),
        ((2, DAY, 0), 0, 2),
        ((0, DAY, DAY), 0, DAY),
        ((DAY, 0), 0, 0),
        ((-DAY, 0), 0, 0),
        ((0, DAY), 0, 0),
        ((0, DAY), DAY, DAY),
    ],
)
def test_majority_decides_and_the_log_breaks_ties(errors_s: tuple[int, ...], log_s: int, expected_s: int) -> None:
    clock = clock_of(*errors_s, log_s=log_s)
    assert clock.wall_ns() == (NOW + expected_s) * S
    assert bool(clock.problem) == (expected_s != errors_s[0])


def test_delayed_readings_and_former_members_do_not_count() -> None:
    assert not clock_of(0, -DAY, -DAY, round_trip_ns=ROUND_TRIP_NS_MAX + 1).problem
    clock = clock_of(0, -DAY, -DAY)
    assert clock.problem.startswith("is 86,400 s ahead")
    clock.retain(())
    assert not clock.problem


@pytest.mark.parametrize(
    ("errors_s", "expected"), [((0,), False), ((-DAY, 0), False), ((0, 1), True), ((DAY, 0, 0), True)]
)
def test_time_is_confirmed_only_by_two_clocks_that_agree(errors_s: tuple[int, ...], expected: bool) -> None:
    assert clock_of(*errors_s, log_s=-NOW).is_confirmed == expected
