"""After its own stall, a replica gives its peers and its disk one bounded chance to answer."""

from __future__ import annotations

import pytest

from raft.core.core import STALLED_NS
from raft.core.events import PeerGone, ReadReady, ReadRequested, Role, Stalled
from raft.messages import VoteReply, VoteRequest
from tests.support.raft.manual_cluster import ManualCluster, T


@pytest.fixture
def table() -> ManualCluster:
    table = ManualCluster(lease_ns=2 * T)
    table.elect("n1")
    table.beat("n1")
    table.settle()
    return table


def stall(table: ManualCluster, *names: str) -> None:
    table.now += 3 * T
    for name in names:
        table.step(name, Stalled(table.now))
        table.tick(name, table.now)


def test_leader_survives_shared_stalls_with_writes_in_flight(table: ManualCluster) -> None:
    for _ in range(3):
        table.propose("n1", b"x")
        stall(table, *table.names)
        assert [core.leader for core in table.cores] == ["n1"] * 3
        table.settle()


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_chance_lasts_one_timeout(table: ManualCluster, name: str) -> None:
    stall(table, name)
    table.tick(name, table.now + T - 1)
    assert table[name].leader == "n1"
    table.tick(name, table.now + 1)
    assert table[name].leader is None


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_silent_peers_get_no_second_chance(table: ManualCluster, name: str) -> None:
    stall(table, name)
    stall(table, name)
    assert table[name].leader is None


def test_hung_write_gets_no_second_chance(table: ManualCluster) -> None:
    table.propose("n1", b"x")
    stall(table, "n1")
    table.deliver()
    table.deliver()
    assert table["n1"].role is Role.LEADER
    stall(table, "n1")
    assert table["n1"].role is Role.FOLLOWER


def test_stall_extends_no_read_lease_and_confirms_no_read(table: ManualCluster) -> None:
    table.propose("n1", b"x")
    table.settle()
    table.step("n1", ReadRequested(table.now, (1,), anywhere=True))
    stall(table, "n1")
    table.step("n1", ReadRequested(table.now, (2,), anywhere=True))
    assert [(read.id, read.by_lease) for read in table.seen("n1", ReadReady)] == [(1, True)]


def test_stalled_follower_grants_no_pre_vote(table: ManualCluster) -> None:
    stall(table, "n2")
    core = table["n3"]
    table.receive("n3", "n2", VoteRequest(core.term + 1, core.last_index, core.term, pre=True, transfer=False))
    assert [message.granted for _, _, message in table.take() if isinstance(message, VoteReply)] == [False]


def test_stalled_followers_replace_an_exited_leader_at_once(table: ManualCluster) -> None:
    stall(table, "n2", "n3")
    for name in ("n2", "n3"):
        table.step(name, PeerGone(table.now, "n1"))
    table.settle(["n2", "n3"])
    assert table["n2"].leader in ("n2", "n3")


def test_long_stall_is_not_reported_as_a_hung_disk(table: ManualCluster) -> None:
    table.propose("n1", b"x")
    table.now += STALLED_NS
    stall(table, "n1")
    assert table["n1"].can_append
    table.tick("n1", table.now + T)
    assert not table["n1"].can_append
