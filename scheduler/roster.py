"""Cluster health: collect each replica's status, evaluate the quorum and track which nodes are connected.

Works without a quorum. Each replica is queried with a short timeout and shown as ``unreachable`` if it does not
respond.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raft.errors import SkerryError
from raft.quorum import majority
from raft.status import LEARNER, Standing
from scheduler.proposals import Peers, decoded

ROW = "row"
UNREACHABLE = "unreachable"
LEADER = "leader"


class RowCall(Struct, frozen=True, array_like=True):
    """A request for a replica's status. The digest is optional, because it hashes the changed part of the state.

    `sessions` lists the nodes connected to the sender, which saves the receiver a request of its own.
    """

    digest: bool
    sessions: tuple[str, ...] | None = None


class Row(Struct, frozen=True, array_like=True):
    """A replica's own report of its status.

    `sessions` maps each connected node to its last reported usage: (cumulative CPU nanoseconds, memory bytes).
    """

    id: str
    role: str
    term: int = 0
    leader: str | None = None
    commit_index: int = 0
    applied_index: int = 0
    digest: str = ""
    sessions: dict[str, tuple[int, int]] = {}
    alert: str = ""
    """Alerts for operators, one per line. "" if there are none."""
    halves: tuple[tuple[str, ...], ...] = ()
    """The voters as this replica knows them. During joint consensus: the new set and the old set."""
    standing: str = Standing.OK.value
    """The result of the state consistency check."""
    election_timeout_ms: int = 0
    """The current adaptive election timeout."""
    program: str = ""
    """The Skerry version, or "" if the replica does not report it."""
    warning: str = ""
    """Advice that does not make the cluster degraded, such as a slow disk."""


class Verdict(Struct, frozen=True):
    """The health of the quorum.

    Attributes:
        available: Whether writes can be committed now.
        survives: How many more replica failures the cluster tolerates.
        why: Why the cluster is unavailable, or "" if it is available.
    """

    available: bool
    survives: int
    leader: str | None
    term: int
    why: str = ""


_row_decoder = msgspec.msgpack.Decoder(Row)
_call_decoder = msgspec.msgpack.Decoder(RowCall)


class Roster:
    """Collect the status of all replicas.

    Args:
        node: This replica's ID.
        members: Returns the IDs of all replicas, including this one.
        own: Returns this replica's status without the digest.
        digest: Computes (index, digest) of the local state.
        peers: The transport to the other replicas.
        linked: Returns the IDs of the connected peers. Others are not queried.
        on_sessions: Called with the nodes that another replica reports as connected.
    """

    def __init__(
        self,
        *,
        node: str,
        members: Callable[[], Sequence[str]],
        own: Callable[[], Row],
        digest: Callable[[], Awaitable[tuple[int, str]]],
        peers: Peers,
        linked: Callable[[], Sequence[str]],
        told: Callable[[str, Sequence[str]], None],
    ) -> None:
        self._node = node
        self._members = members
        self._own = own
        self._digest = digest
        self._peers = peers
        self._linked = linked
        self._told = told

    def own(self) -> Row:
        """Return this replica's status without the digest."""
        return self._own()

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle the ``row`` (status) RPC. Raises BadRpc."""
        call = decoded(_call_decoder.decode, body)
        if call.sessions is not None:
            self._told(sender, call.sessions)
        return msgspec.msgpack.encode(await self._described(digest=call.digest))

    async def sessions(self, *, known: Collection[str], timeout_s: float) -> dict[str, Collection[str]]:
        """Return the connected nodes of this replica and of each responding peer that is not in `known`."""
        held = self._own().sessions
        body = msgspec.msgpack.encode(RowCall(digest=False, sessions=tuple(held)))
        asked = [member for member in self._linked() if member not in known]
        rows = await asyncio.gather(*(self._ask(member, body, timeout_s) for member in asked))
        return {self._node: held, **{row.id: row.sessions for row in rows if row.role != UNREACHABLE}}

    async def gather(self, *, timeout_s: float, digest: bool) -> list[Row]:
        """Return the status of every member, sorted by ID, within `timeout_s`."""
        body = msgspec.msgpack.encode(RowCall(digest))
        linked = self._linked()

        async def row(member: str) -> Row:
            if member == self._node:
                return await self._described(digest=digest)
            return await self._ask(member, body, timeout_s) if member in linked else Row(member, UNREACHABLE)

        return list(await asyncio.gather(*(row(member) for member in sorted(self._members()))))

    async def _described(self, *, digest: bool) -> Row:
        """Return this replica's status. With a digest, `applied_index` is the index that the digest covers."""
        if not digest:
            return self._own()
        index, text = await self._digest()
        return replace(self._own(), applied_index=index, digest=text)

    async def _ask(self, member: str, body: bytes, timeout_s: float) -> Row:
        try:
            return _row_decoder.decode(await self._peers.request(member, ROW, body, timeout_s=timeout_s))
        except (SkerryError, msgspec.DecodeError, msgspec.ValidationError):
            return Row(member, UNREACHABLE)


def verdict(rows: Sequence[Row]) -> Verdict:
    """Evaluate the quorum from the replicas' statuses.

    The cluster is available if a replica reports that it leads the highest known term, and a majority of the voters
    follow it. During joint consensus this must hold for both voter sets.
    """
    answering = [row for row in rows if row.role != UNREACHABLE]
    term = max((row.term for row in answering), default=0)
    leader = next((row for row in answering if row.role == LEADER and row.term == term), None)
    halves = _halves(rows, leader)
    following = [
        row.id for row in answering
        if leader is not None and row.leader == leader.id and row.term == term and row.role != LEARNER
    ]  # fmt: skip
    survives = min(sum(voter in following for voter in half) - majority(len(half)) for half in halves)
    if leader is None or survives < 0:
        why = _unhealthy(rows, halves, leader.id if leader else None, following)
        return Verdict(False, 0, leader.id if leader else None, term, why)
    if leader.standing == Standing.SPLIT:
        return Verdict(False, 0, leader.id, term, "the replicas' states differ, no majority agrees: writes are halted")
    return Verdict(True, survives, leader.id, term)


def _halves(rows: Sequence[Row], leader: Row | None) -> tuple[tuple[str, ...], ...]:
    """Return the voter sets known to the leader, else to the most up-to-date replica, else all replicas."""
    best = leader or max(rows, key=lambda row: (row.term, row.commit_index), default=None)
    return (best.halves if best else ()) or (tuple(row.id for row in rows),)


def _silent(rows: Sequence[Row]) -> list[str]:
    return [row.id for row in rows if row.role == UNREACHABLE]


def _unhealthy(
    rows: Sequence[Row], halves: tuple[tuple[str, ...], ...], leader: str | None, following: Sequence[str]
) -> str:
    if _silent(rows) and not any(row.term for row in rows):
        return f"bootstrap is waiting for {', '.join(_silent(rows))}: a new cluster needs all of its initial replicas"
    voting = [row.id for row in rows if row.role not in (UNREACHABLE, LEARNER)]
    for half in halves:
        quorum, answer = majority(len(half)), sum(voter in voting for voter in half)
        if answer < quorum:
            why = f"no quorum: {answer} of {len(half)} {_voters(rows, half)} answer, {quorum} are needed"
            return f"{why}; not reached: {', '.join(_silent(rows))}" if _silent(rows) else why
    if leader is None:
        return "no leader: an election is under way"
    half = min(halves, key=lambda each: sum(voter in following for voter in each) - majority(len(each)))
    count = sum(voter in following for voter in half)
    return f"no quorum: {count} of {len(half)} {_voters(rows, half)} follow {leader}, {majority(len(half))} are needed"


def _voters(rows: Sequence[Row], half: Sequence[str]) -> str:
    return "replicas" if len(half) == len(rows) else "voters"
