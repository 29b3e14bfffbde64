"""Stamps, commit wait and `clock-uncertain`, with a clock that the test controls."""

from __future__ import annotations

import asyncio

import pytest

from cluster.config.settings import ClockSection
from cluster.errors import OutcomeUnknown
from cluster.runtime.bounded_clock import BoundedClock
from scheduler.errors import ClockUncertain
from scheduler.fsm import FSM
from scheduler.model.commands import Reserve, StopJob
from scheduler.replication.timestamps import CommitClock

WRITE, NOW_US = StopJob("default", "web", "r", 1), 10**15


class Machine:
    def __init__(self, monkeypatch, error_us: int | None, **settings) -> None:
        self.now_us, self.error_us, self.state = NOW_US, error_us, FSM()
        section = ClockSection(**settings)
        bounded = BoundedClock(lambda: self.now_us * 1000, lambda: self.error_us, section.error_ms * 1000)
        self.clock = CommitClock("n1", bounded, section, self.state)
        monkeypatch.setattr(asyncio, "sleep", self.sleep)

    async def sleep(self, seconds: float) -> None:
        self.now_us += round(seconds * 1e6)


async def test_default_settings_need_no_error_bound(monkeypatch) -> None:
    machine = Machine(monkeypatch, None)
    await machine.clock.wait_past(machine.clock.stamp(WRITE))
    assert (machine.clock.stamp(WRITE), machine.now_us, machine.clock.alert) == (NOW_US, NOW_US, "")


@pytest.mark.parametrize(("replication_us", "total_us"), [(0, 8001), (5000, 8001), (9000, 9000)])
@pytest.mark.parametrize(("kernel_us", "error_ms"), [(4000, 0), (None, 4)])
async def test_commit_wait_overlaps_with_replication(
    monkeypatch, kernel_us, error_ms, replication_us, total_us
) -> None:
    machine = Machine(monkeypatch, kernel_us, commit_wait=True, error_ms=error_ms)
    stamp_us = machine.clock.stamp(WRITE)
    machine.now_us += replication_us
    await machine.clock.wait_past(stamp_us)
    assert (stamp_us, machine.now_us) == (NOW_US + 4000, NOW_US + total_us)


@pytest.mark.parametrize(
    ("error_us", "log_ahead_us", "why"),
    [(None, 0, "not synchronised"), (500_001, 0, "clock.error_max_ms"), (1000, 1_002_000, "behind the newest")],
)
async def test_uncertain_clock_stops_only_job_writes(monkeypatch, error_us, log_ahead_us, why) -> None:
    machine = Machine(monkeypatch, error_us, commit_wait=True)
    machine.state.store.jobs.history.advance(NOW_US + log_ahead_us)
    with pytest.raises(ClockUncertain, match=why):
        machine.clock.stamp(WRITE)
    assert why in machine.clock.alert
    assert machine.clock.stamp(Reserve(1)) == 0
    with pytest.raises(OutcomeUnknown):
        await machine.clock.wait_past(NOW_US + log_ahead_us)


async def test_commit_wait_works_again_after_the_clock_is_set_far_back(monkeypatch) -> None:
    machine, wrong_us = Machine(monkeypatch, 1000, commit_wait=True), NOW_US + 86_400 * 10**6
    machine.state.store.jobs.history.advance(wrong_us)
    assert (machine.clock.stamp(WRITE), machine.clock.alert) == (NOW_US + 1000, "")
    with pytest.raises(OutcomeUnknown, match="set back"):
        await machine.clock.wait_past(wrong_us)
