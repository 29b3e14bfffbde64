"""Forwarded membership requests run only in the term they were sent for."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cluster.errors import PeerUnreachable, SkerryError
from raft.errors import MembershipRefused
from scheduler.replication import proposals
from scheduler.replication.members import Members
from scheduler.replication.proposals import Proposals


class Replica:
    """A fake replica that knows the leader, and transfers leadership on request."""

    def __init__(self, node: str, leader: str, peers: Any) -> None:
        self.leader = leader
        self.term = 1
        self.handed_over = 0
        self.core = SimpleNamespace(configuration=SimpleNamespace(voters={"n1": "", "n2": ""}))
        stub: Any = self
        door = Proposals(
            node=node, consensus=stub, term=lambda: self.term, peers=peers, encode_result=bytes, decode_result=bytes
        )
        self.members = Members(node=node, driver=stub, proposer=door, address=str, now_ns=lambda: 0)

    async def transfer_leadership(self, to: str | None = None, *, why: str = "") -> str:
        self.handed_over += 1
        return to or "n2"


class Wire:
    """A fake transport that records requests and never delivers them."""

    def __init__(self) -> None:
        self.kept: list[bytes] = []

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        self.kept.append(body)
        raise PeerUnreachable("no answer yet")


async def test_transfer_request_from_an_earlier_term_is_rejected() -> None:
    wire = Wire()
    with pytest.raises(SkerryError):
        await Replica("n2", "n1", wire).members.transfer("n2")
    leading = Replica("n1", "n1", wire)
    assert proposals.decode_response(await leading.members.serve("peer", wire.kept[0])).result == b"n2"
    leading.term = 2
    late = await leading.members.serve("peer", wire.kept[0])
    with pytest.raises(proposals.RemoteError, match="from another term"):
        proposals.decode_response(late)
    assert leading.handed_over == 1


async def test_transfer_fails_at_once_with_a_single_voter() -> None:
    alone = Replica("n1", "n1", Wire())
    alone.core.configuration.voters = {"n1": ""}
    with pytest.raises(MembershipRefused, match="the only voter"):
        await alone.members.transfer("")
    assert alone.handed_over == 0
