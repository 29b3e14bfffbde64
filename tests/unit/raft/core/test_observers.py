"""Observers get committed entries in batches, and take no part in quorums."""

from __future__ import annotations

import pytest

from raft.core.confchange import PromoteMember
from raft.core.events import ChangeMembers, ReadReady, ReadRequested, Send
from raft.messages import Append
from tests.support.raft.manual_cluster import MS, ManualCluster, T, store_of

NAMES = ("n1", "n2", "n3", "n4", "n5")
LEADER_AND_OBSERVERS = ("n1", "n4", "n5")


def run_for(cluster: ManualCluster, duration_ns: int, among: tuple[str, ...] = NAMES) -> None:
    for _ in range(duration_ns // MS):
        cluster.now += MS
        for name in among:
            if cluster[name].next_deadline_ns() <= cluster.now:
                cluster.tick(name, cluster.now)
        cluster.settle(among)


def bootstrap(*observers: str) -> ManualCluster:
    cluster = ManualCluster(NAMES, logs=dict.fromkeys(NAMES), observers=observers)
    run_for(cluster, 4 * T)
    return cluster


@pytest.fixture
def cluster() -> ManualCluster:
    cluster = bootstrap("n4", "n5")
    assert cluster["n4"].leader == "n1"
    cluster.effects["n1"].clear()
    return cluster


def appends_to(cluster: ManualCluster, name: str) -> int:
    return sum(sent.to == name and isinstance(sent.message, Append) for sent in cluster.seen("n1", Send))


def test_observer_can_bootstrap_the_cluster() -> None:
    cluster = bootstrap("n1", "n2")
    assert [core.is_voter for core in cluster.cores] == [False, False, True, True, True]
    assert {core.commit_index for core in cluster.cores} == {2}


def test_messages_to_an_observer_do_not_grow_with_writes_or_reads(cluster: ManualCluster) -> None:
    for number in range(T // MS):
        cluster.propose("n1", b"x")
        cluster.read("n1", number)
        run_for(cluster, MS)
    assert appends_to(cluster, "n2") >= 200
    assert appends_to(cluster, "n4") == 6
    run_for(cluster, T // 5)
    assert cluster["n4"].commit_index == cluster["n1"].last_index


def test_read_rounds_do_not_postpone_the_heartbeats_of_an_observer(cluster: ManualCluster) -> None:
    for number in range(30):
        cluster.read("n1", number)
        run_for(cluster, T // 10)
        assert cluster["n4"].leader == "n1"


def test_observers_get_no_uncommitted_entry_and_confirm_no_read(cluster: ManualCluster) -> None:
    cluster.propose("n1", b"x")
    cluster.step("n4", ReadRequested(cluster.now, (7,), anywhere=True))
    run_for(cluster, 2 * T, LEADER_AND_OBSERVERS)
    assert cluster["n4"].last_index == cluster["n1"].commit_index == cluster["n1"].last_index - 1
    assert not cluster.seen("n4", ReadReady)
    assert cluster["n1"].leader is None


def test_read_at_an_observer_covers_a_write_that_waits_for_its_batch(cluster: ManualCluster) -> None:
    for _ in range(2):
        cluster.propose("n1", b"x")
        run_for(cluster, 2 * MS)
    written = cluster["n1"].commit_index
    assert cluster["n4"].commit_index == written - 1  # the first write came after a quiet interval
    cluster.step("n4", ReadRequested(cluster.now, (7,), anywhere=True))
    run_for(cluster, T // 5)
    assert [read.index for read in cluster.seen("n4", ReadReady)] == [written] == [cluster["n4"].commit_index]


def test_wiped_observer_catches_up_with_the_next_leader_and_stays_an_observer(cluster: ManualCluster) -> None:
    cluster.propose("n1", b"x")
    cluster.settle()
    cluster.wipe("n4", store_of("n44"))
    run_for(cluster, 10 * T, NAMES[1:])
    assert cluster["n4"].commit_index == cluster["n2"].last_index
    assert not cluster["n4"].is_voter


def test_promoted_observer_counts_towards_a_commit_without_waiting_for_a_batch(cluster: ManualCluster) -> None:
    cluster.step("n1", ChangeMembers(cluster.now, 7, PromoteMember("n4")))
    run_for(cluster, T)
    assert cluster["n4"].is_voter
    cluster.propose("n1", b"x")
    cluster.settle(("n1", "n2", "n4"))
    assert cluster["n1"].commit_index == cluster["n1"].last_index
