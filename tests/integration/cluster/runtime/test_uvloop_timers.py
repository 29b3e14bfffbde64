"""uvloop rounds timers to milliseconds. A timer that fires early must not make an idle process spin."""

from __future__ import annotations

import time

import pytest
import uvloop

from cluster.runtime.clock import Wakeup
from raft.node.driver import DeadlineTimer
from tests.support.raft.driver_cluster import DriverCluster


def test_waiting_for_a_deadline_takes_one_wait() -> None:
    async def main() -> int:
        bell, waits = Wakeup(), 0
        for part in range(20):
            due_s = time.monotonic() + 0.01 + part / 20_000
            while (left_s := due_s - time.monotonic()) > 0:
                await bell.wait(left_s)
                waits += 1
        return waits

    assert uvloop.run(main()) <= 25


def test_idle_replicas_are_not_woken_early(monkeypatch: pytest.MonkeyPatch) -> None:
    rung, early = DeadlineTimer._fire, []

    def noted(alarm: DeadlineTimer) -> None:
        early.append(alarm.deadline_ns > alarm._clock.now_ns())
        rung(alarm)

    async def main() -> None:
        async with DriverCluster() as cluster:
            await cluster.leader()
            monkeypatch.setattr(DeadlineTimer, "_fire", noted)
            await cluster.until(lambda: len(early) >= 60, "heartbeats")

    uvloop.run(main())
    assert early.count(True) <= len(early) // 10
