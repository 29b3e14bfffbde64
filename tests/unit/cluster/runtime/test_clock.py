"""The system clock."""

from __future__ import annotations

from cluster.runtime.clock import SystemClock


def test_the_clock_goes_forward():
    clock = SystemClock()
    first = clock.now_ns()
    assert clock.now_ns() >= first
    assert clock.wall_ns() > 1_700_000_000 * 10**9
