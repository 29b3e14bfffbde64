"""Moving leadership away from a full disk, and rejecting writes that no quorum has room for."""

from __future__ import annotations

from itertools import product

import pytest

from raft.core.core import STALLED_NS
from raft.core.events import PeerGone, ProposalRefused, RoleChanged, SpaceChanged, TransferLeadership, TransferRefused
from raft.messages import Space
from tests.support.raft.manual_cluster import ManualCluster

NAMES = ("n1", "n2", "n3")


def led_by_n1(*spaces: Space) -> ManualCluster:
    """Elect n1, fill the disks, and run for many election timeouts."""
    table = ManualCluster()
    table.elect("n1")
    for name, space in reversed(list(zip(NAMES, spaces, strict=True))):
        table.step(name, SpaceChanged(table.now, space))
        table.beat("n1")
        table.settle()
    for _ in range(40):
        table.beat(leader_of(table))
        table.settle()
    return table


def leader_of(table: ManualCluster) -> str:
    [leader] = [name for name in NAMES if table[name].role == "leader"]
    return leader


@pytest.mark.parametrize("spaces", list(product(Space, repeat=3)), ids=lambda spaces: "-".join(s.name for s in spaces))
def test_voter_with_most_room_leads_and_accepts_what_a_quorum_can_append(spaces: tuple[Space, ...]) -> None:
    table = led_by_n1(*spaces)
    leader = leader_of(table)
    assert table[leader].space == min(spaces)
    assert table[leader].term <= ManualCluster()["n1"].term + 1 + (spaces[0] - min(spaces)), "no flapping"
    table.propose(leader, b"x")
    refusals = [refusal.code for refusal in table.seen(leader, ProposalRefused)]
    assert refusals == (["disk-full"] if spaces.count(Space.NONE) > 1 else [])


def test_operator_cannot_transfer_to_a_full_disk_until_it_has_room() -> None:
    table = led_by_n1(Space.OK, Space.LOW, Space.OK)
    table.step("n1", TransferLeadership(table.now, 1, "n2"))
    assert [refusal.code for refusal in table.seen("n1", TransferRefused)] == ["no-successor"]
    table.step("n2", SpaceChanged(table.now, Space.OK))
    table.beat("n1")
    table.settle()
    table.step("n1", TransferLeadership(table.now, 2, "n2"))
    table.settle()
    assert leader_of(table) == "n2"


def test_full_replica_campaigns_last_but_can_still_win() -> None:
    table = led_by_n1(Space.OK, Space.NONE, Space.OK)
    assert table["n2"].next_deadline_ns() > table["n3"].next_deadline_ns()
    table.step("n2", PeerGone(table.now, "n1"))
    assert table["n2"].role == "follower"
    table.now = table["n2"].next_deadline_ns()
    table.tick("n2")
    table.settle(["n2", "n3"])
    assert "leader" in [change.role for change in table.seen("n2", RoleChanged)]
    assert table["n3"].role == "leader", "n2 won, and handed over"


def test_stalled_write_means_that_a_replica_cannot_append() -> None:
    table = led_by_n1(Space.OK, Space.OK, Space.OK)
    table.propose("n1", b"x")
    table.deliver()
    assert table["n2"].can_append
    table.tick("n2", table.now + STALLED_NS)
    assert not table["n2"].can_append
    table.sync("n2")
    assert table["n2"].can_append
