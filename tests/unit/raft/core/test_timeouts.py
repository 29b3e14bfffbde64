"""Adaptive timeouts, alone and in a cluster of cores."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.core.events import TimeoutChanged
from raft.core.timeouts import SAMPLES, AdaptiveTimeout
from raft.messages import AppendReply
from tests.support.raft.manual_cluster import MS, ManualCluster, T

LEAST, MOST = 160 * MS, 1280 * MS


def measured(timeout: AdaptiveTimeout, took_ms: float, times: int, *, every_ms: int = 40, since_ms: int = 0) -> int:
    """Returns the time after the last one, in milliseconds."""
    for number in range(times):
        timeout.observe(int(took_ms * MS), (since_ms + number * every_ms) * MS)
    return since_ms + times * every_ms


def test_timeout_grows_at_once_and_shrinks_after_a_hundred_low_samples() -> None:
    timeout = AdaptiveTimeout(LEAST, MOST)
    now = measured(timeout, 110, 1)
    assert timeout.timeout_ns == 220 * MS
    now = measured(timeout, 10, SAMPLES - 1, since_ms=now)
    assert timeout.timeout_ns == 220 * MS
    measured(timeout, 10, 1, since_ms=now)
    assert timeout.timeout_ns == LEAST


def test_one_sample_at_most_doubles_the_timeout() -> None:
    timeout = AdaptiveTimeout(LEAST, MOST)
    measured(timeout, 60_000, 1)
    assert timeout.timeout_ns == 2 * LEAST
    measured(timeout, 60_000, 9)
    assert timeout.timeout_ns == MOST


def test_measurements_that_come_in_a_burst_count_as_one() -> None:
    timeout = AdaptiveTimeout(LEAST, MOST)
    measured(timeout, 110, 1)
    measured(timeout, 1, 10 * SAMPLES, every_ms=0, since_ms=1000)
    assert timeout.timeout_ns == 220 * MS


@given(st.lists(st.integers(0, 10_000), max_size=400))
def test_timeout_stays_in_bounds_and_at_most_doubles_or_halves(took_ms: list[int]) -> None:
    timeout = AdaptiveTimeout(LEAST, MOST)
    for number, took in enumerate(took_ms):
        before = timeout.timeout_ns
        changed = timeout.observe(took * MS, number * 40 * MS)
        assert LEAST <= timeout.timeout_ns <= MOST
        assert before <= 2 * timeout.timeout_ns
        assert timeout.timeout_ns <= 2 * before
        assert changed is (timeout.timeout_ns != before)
        assert timeout.timeout_ns >= min(2 * took * MS, 2 * before, MOST), "what was just seen is outlasted"


@pytest.fixture
def adaptive() -> ManualCluster:
    table = ManualCluster(election_timeout_ns_max=8 * T)
    table.elect("n1")
    return table


def changes(table: ManualCluster, name: str) -> list[str]:
    return [effect.why for effect in table.effects[name] if isinstance(effect, TimeoutChanged)]


def test_follower_timeout_adapts_to_heartbeat_gaps(adaptive: ManualCluster) -> None:
    table = adaptive
    table.now += 90 * MS
    table.tick("n1", table.now)
    table.deliver()
    assert changes(table, "n2") == ["waiting for a message from n1 took 90.0 ms"]
    assert table["n2"].timeout_ns >= 180 * MS


def test_heartbeat_interval_is_a_quarter_of_the_shortest_timeout(adaptive: ManualCluster) -> None:
    table, beats = adaptive, []
    for _ in range(4):  # 90 ms for each round trip, and between heartbeats
        table.now += 90 * MS
        table.tick("n1", table.now)
        table.deliver()
        table.now += 90 * MS
        table.deliver()
        table.tick("n1", table.now)
        beats.append(table["n1"].next_deadline_ns() - table.now)
    shortest = min(table[name].timeout_ns for name in table.names)
    assert shortest > T
    assert beats[-1] == shortest // 4
    table.receive("n3", "n1", AppendReply(2, True, 2, 0, 0, 0, sent_ns=table.now, timeout_ns=T))
    table.tick("n1", table.now + T)
    assert table["n1"].next_deadline_ns() - table.now == T // 4, "one follower is less patient"


def answer(table: ManualCluster, took_ms: int) -> None:
    table.receive("n2", "n1", AppendReply(2, True, 2, 0, 0, 0, sent_ns=table.now - took_ms * MS, timeout_ns=T))


def test_leader_timeout_adapts_to_round_trips(adaptive: ManualCluster) -> None:
    table = adaptive
    for took_ms in (70, 72):
        table.now += 25 * MS
        answer(table, took_ms)
    assert changes(table, "n1") == ["a response from n2 took 70.0 ms"]
    assert table["n1"].timeout_ns >= 140 * MS


def test_replies_delayed_by_an_outage_are_ignored(adaptive: ManualCluster) -> None:
    table = adaptive
    table.now += 300 * MS
    for took_ms in (300, 275, 250, 25, 1):
        answer(table, took_ms)
    table.now += 25 * MS
    answer(table, 1)
    assert changes(table, "n1") == []


def test_reply_resent_after_an_outage_does_not_raise_the_timeout(adaptive: ManualCluster) -> None:
    """Regression: each cut of a flapping link raised the timeout, until no replica campaigned between two cuts."""
    table = adaptive
    for waited_ms, took_ms in ((25, 1), (350, 225), (25, 1), (25, 1)):
        table.now += waited_ms * MS
        answer(table, took_ms)
    assert changes(table, "n1") == []


def test_long_heartbeat_gap_does_not_raise_the_timeout(adaptive: ManualCluster) -> None:
    table = adaptive
    table.now += 2 * T
    table.tick("n1", table.now - 3 * T // 2)
    table.deliver()
    assert changes(table, "n2") == []


def test_uniformly_slow_disk_is_not_treated_as_hung(adaptive: ManualCluster) -> None:
    table = adaptive
    for _ in range(3):
        table.propose("n1", b"x")
        table.now += 90 * MS
        table.deliver()
        table.deliver()
        table.sync()
    assert table["n1"].role == "leader"
    table.propose("n1", b"x")
    for _ in range(5):
        table.now += 30 * MS
        table.tick("n1", table.now)
        table.deliver()
        table.deliver()
    assert table["n1"].role == "leader", "150 ms is what its writes may take now"
