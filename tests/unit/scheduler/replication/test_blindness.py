"""Which time the leader records as blind, and how it delays timers."""

from __future__ import annotations

from random import Random

import pytest

from scheduler.model import commands
from scheduler.model.types import Taint, TaintEffect, Toleration
from scheduler.replication.blindness import BlindnessDetector
from scheduler.state.apply.nodes.attributes import eviction_due
from scheduler.state.tables.blind_time import PERIODS_MAX, BlindTime
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


class Leader(SchedulerWorld):
    """A leader that has been elected for a while, and a timer that starts now."""

    def __init__(self) -> None:
        super().__init__("a1", "a2")
        self.now_ms, self.term = 1_800_000_000_000, 1
        self.detector = BlindnessDetector(
            state=self.state,
            leading_term=lambda: self.term,
            lease_ms=10_000,
            now_s=lambda: self.now_ms / 1000,
            wall_ms=lambda: self.now_ms,
        )
        self.stalls_s: list[float] = []
        self.detector.on_stall.append(lambda since_s, until_s: self.stalls_s.append(until_s - since_s))
        self.wait(10)
        self.commit()
        self.start_ms = self.now_ms

    def wait(self, seconds: int, nodes: tuple[str, ...] = ("a1", "a2")) -> None:
        for _ in range(seconds):
            self.now_ms += 1_000
            self.detector.poll()
            self.detector.renewed(nodes, 2)

    def commit(self, takes_s: int = 0) -> None:
        data = commands.encode(commands.AdvanceTime(), stamp_us=1000 * self.now_ms, blind=self.detector.proposing())
        self.wait(takes_s)
        self.state.apply(self.state.index + 1, self.term, data)
        self.detector.applied(self.state.index)

    def delay_s(self) -> float:
        self.commit()
        return (self.state.store.blind_time.deadline_ms(self.start_ms, 10**6) - self.start_ms - 10**6) / 1000


@pytest.mark.parametrize("cause", ["election", "stall", "disk", "silence"])
def test_first_entry_records_the_blind_time_and_recovery_is_bounded(cause: str) -> None:
    leader = Leader()
    if cause == "disk":
        leader.commit(takes_s=30)
    elif cause == "silence":
        leader.wait(30, nodes=())
    else:
        leader.now_ms += 30_000
        leader.term += cause == "election"
    assert leader.delay_s() == 30
    assert sum(leader.stalls_s) == (30 if cause in ("stall", "disk") else 0)
    assert leader.detector.is_outage() == (cause == "silence")
    leader.wait(100, nodes=("a1",))
    assert 30 < leader.delay_s() <= 50
    assert not leader.detector.has_unrecorded_time()
    assert not leader.detector.is_outage()


def test_idle_log_and_one_silent_node_are_not_blindness() -> None:
    leader = Leader()
    leader.wait(50, nodes=("a1",))
    assert leader.delay_s() == 0


def test_timers_run_while_every_commit_is_slow() -> None:
    leader = Leader()
    for _ in range(30):
        leader.commit(takes_s=3)
    assert leader.delay_s() < 10


def test_toleration_stands_still_and_a_snapshot_keeps_that() -> None:
    leader = Leader()
    leader.submit(job(tolerations=(Toleration("k", "Exists", "", TaintEffect.NO_EXECUTE, 20),)))
    leader.plan(leader.at("default/web.0", "a1"))
    leader.apply(commands.SetNodeTaints("a1", (Taint("k", "", TaintEffect.NO_EXECUTE),), (), leader.now_ms))
    leader.now_ms += 30_000
    leader.commit()
    leader.state.restore(leader.state.index, 1, leader.state.freeze().chunks())
    assert eviction_due(leader.state.store, leader.now_ms, [0]) == (None, leader.now_ms + 20_000)


def test_deadline_matches_counting_each_millisecond() -> None:
    rng = Random(1)
    for _ in range(200):
        table, blind = BlindTime(), set[int]()
        for since_ms in rng.choices(range(100), k=5):
            until_ms = since_ms + rng.randrange(20)
            table.add(since_ms, until_ms)
            blind.update(range(since_ms, until_ms))
        start_ms, length_ms = rng.randrange(100), rng.randrange(1, 50)
        counted = [at_ms for at_ms in range(start_ms, 300) if at_ms not in blind]
        assert table.deadline_ms(start_ms, length_ms) == counted[length_ms - 1] + 1


def test_periods_are_bounded_and_keep_their_total() -> None:
    table = BlindTime()
    for since_ms in range(0, 10_000, 10):
        table.add(since_ms, since_ms + 1)
    assert len(table.periods) == PERIODS_MAX
    assert table.deadline_ms(0, 20_000) == 21_000
