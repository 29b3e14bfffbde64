"""Detecting slow disks, and moving leadership away from them."""

from __future__ import annotations

import pytest

from raft.core.events import SlowDisks, WritesTimed
from raft.core.transfer import PERIODS
from tests.support.raft.manual_cluster import MS, ManualCluster, T


def timed(table: ManualCluster, **writes_ms: int) -> None:
    """End a measurement period on every replica. Followers report the result in their next responses."""
    for name, took_ms in writes_ms.items():
        if name != "n1":
            table.step(name, WritesTimed(table.now, took_ms * MS))
    table.beat("n1")
    table.settle()
    table.step("n1", WritesTimed(table.now, writes_ms["n1"] * MS))
    table.settle()


@pytest.fixture
def table() -> ManualCluster:
    made = ManualCluster(election_timeout_ns_max=8 * T)
    made.elect("n1")
    return made


def test_leader_with_slow_disk_transfers_to_a_fast_voter(table: ManualCluster) -> None:
    for _ in range(PERIODS - 1):
        timed(table, n1=90, n2=2, n3=60)
    assert table["n1"].slow_disks == (("n1", 90 * MS), ("n3", 60 * MS))
    assert table["n1"].role == "leader"
    timed(table, n1=90, n2=2, n3=60)
    assert table["n2"].role == "leader"
    assert table["n1"].slow_disks == ()


def test_one_slow_period_starts_no_transfer(table: ManualCluster) -> None:
    for took_ms in (90, 90, 2, 90, 90, 2):
        timed(table, n1=took_ms, n2=2, n3=2)
    assert table["n1"].role == "leader"
    assert [effect.disks for effect in table.seen("n1", SlowDisks)] == [(("n1", 90 * MS),), ()] * 2


def test_equally_slow_disks_are_not_reported(table: ManualCluster) -> None:
    for _ in range(2 * PERIODS):
        timed(table, n1=90, n2=70, n3=60)
    assert table["n1"].role == "leader"
    assert table["n1"].slow_disks == ()


def test_disk_below_the_absolute_threshold_is_not_slow(table: ManualCluster) -> None:
    for _ in range(2 * PERIODS):
        timed(table, n1=10, n2=1, n3=1)
    assert table["n1"].role == "leader"


def test_idle_disks_are_not_reported(table: ManualCluster) -> None:
    for _ in range(2 * PERIODS):
        timed(table, n1=90, n2=0, n3=0)
    assert table["n1"].slow_disks == ()


@pytest.mark.parametrize(
    ("syncing", "after_ns", "leads_ns"),
    [(("n2", "n3"), 0, T), (("n2", "n3"), 2 * T, 8 * T), (("n2",), 0, 8 * T), ((), 0, 8 * T)],
)
def test_hung_leader_leaves_early_only_for_a_quorum_of_quick_disks(
    table: ManualCluster, syncing: tuple[str, ...], after_ns: int, leads_ns: int
) -> None:
    table.propose("n1", b"x")
    started_ns = table.now
    while table["n1"].role == "leader":
        assert table.now - started_ns < leads_ns
        table.deliver()
        if syncing and table.now - started_ns >= after_ns:
            table.sync(*syncing)
        table.deliver()
        table.beat("n1")
    assert table.now - started_ns == leads_ns
