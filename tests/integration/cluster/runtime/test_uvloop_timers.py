"""uvloop rounds timers to milliseconds. A timer that fires early must not make an idle process spin.

libuv also truncates its clock to milliseconds, so a timer may still fire early once. How often depends on what else
wakes the loop. The next tick is always past the deadline.
"""

from __future__ import annotations

import time
from collections import Counter

import pytest
import uvloop

from cluster.runtime.clock import Wakeup
from raft.node.driver import DeadlineTimer
from tests.support.raft.driver_cluster import DriverCluster


def test_waiting_for_a_deadline_does_not_spin() -> None:
    async def main() -> int:
        wakeup, most_waits = Wakeup(), 0
        for part in range(20):
            due_s = time.monotonic() + 0.01 + part / 20_000
            waits = 0
            while (left_s := due_s - time.monotonic()) > 0:
                await wakeup.wait(left_s)
                waits += 1
            most_waits = max(most_waits, waits)
        return most_waits

    assert uvloop.run(main()) <= 2


def test_idle_replicas_do_not_spin_before_a_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    fire = DeadlineTimer._fire
    firings: Counter[tuple[DeadlineTimer, int]] = Counter()

    def count_and_fire(timer: DeadlineTimer) -> None:
        firings[timer, timer.deadline_ns] += 1
        fire(timer)

    async def main() -> None:
        async with DriverCluster() as cluster:
            await cluster.leader()
            monkeypatch.setattr(DeadlineTimer, "_fire", count_and_fire)
            await cluster.until(lambda: len(firings) >= 60, "heartbeats")

    uvloop.run(main())
    assert max(firings.values()) <= 2
