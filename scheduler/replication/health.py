"""Cluster health: collect each replica's status and evaluate the quorum.

Works without a quorum. Each replica is queried with a short timeout and shown as ``unreachable`` if it does not
respond.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import combinations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import SkerryError
from cluster.net.topology import PeerRoute
from raft.core.quorum import majority
from raft.messages import Lag
from raft.node.telemetry import LEARNER, ConsistencyStatus
from scheduler.replication.condition import Duty, ReplicaCondition
from scheduler.replication.proposals import Peers, decode_rpc

STATUS_RPC = "row"
UNREACHABLE = "unreachable"
LEADER = "leader"

TRIED_FAILURES_MAX = 3
"""While links are broken, sets of up to this many failures are tried, and no more tolerance is claimed."""


class StatusRequest(Struct, frozen=True, array_like=True):
    """A request for a replica's status. The digest is optional, because it hashes the changed part of the state."""

    digest: bool


class ReplicaStatus(Struct, frozen=True, array_like=True):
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
    voter_sets: tuple[tuple[str, ...], ...] = ()
    """The voters as this replica knows them. During joint consensus: the new set and the old set."""
    consistency: str = ConsistencyStatus.OK.value
    """The result of the state consistency check."""
    election_timeout_ms: int = 0
    """The current adaptive election timeout."""
    version: str = ""
    """The Skerry version."""
    warning: str = ""
    """Advice that does not make the cluster degraded, such as a slow disk."""
    progress: dict[str, str] = {}
    """What allocations on the connected nodes are waiting for, such as an image pull."""
    topology: str = ""
    routes: tuple[PeerRoute, ...] = ()
    """How this replica reaches each of the others."""
    clock_error_us: int | None = None
    """The bound on the wall clock's error, or None if it is unknown."""
    provisional_sessions: tuple[str, ...] = ()
    """The nodes on which this replica schedules available jobs while it has no quorum."""
    can_append: bool = True
    """False if its disk is full or hangs. It then counts towards no quorum for writes."""
    redirected: tuple[str, ...] = ()
    """The nodes that this replica has just told to reconnect to their owners."""
    lag: Lag = Lag.NONE
    """What the replica fails to do in time with the entries that it knows to be committed."""
    reaches_leader: bool = True
    """False if its leader does not answer it. Over a one-way link, it still hears the leader."""
    is_reverted: bool = False
    """Whether the replica knows that the cluster has lost committed entries."""
    lacks_ca_key: bool = False
    """The replica uses TLS, but cannot sign certificates."""
    is_upgrading: bool = False
    """Its state is that of an earlier version, and waits to be replaced."""

    @property
    def condition(self) -> ReplicaCondition:
        """The part of its condition that the replica reports. It does not cover the duties for agents and forks."""
        return ReplicaCondition(
            is_log_blocked=not self.can_append,
            lag=self.lag,
            applied_index=self.applied_index,
            commit_index=self.commit_index,
            consistency=self.consistency,
            is_upgrading=self.is_upgrading,
            leader=self.leader,
            reaches_leader=self.reaches_leader,
        )


class QuorumHealth(Struct, frozen=True):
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


_status_decoder = msgspec.msgpack.Decoder(ReplicaStatus)
_request_decoder = msgspec.msgpack.Decoder(StatusRequest)

STATUS_SLACK_S_MAX = 2.0
"""Keeps a status request within a client's timeout. Slower replicas are reported as unreachable."""


class ClusterHealth:
    """Collect the status of all replicas.

    Args:
        node: This replica's ID.
        members: Returns the IDs of all replicas, including this one.
        own: Returns this replica's status without the digest, `sessions` and `progress`.
        digest: Computes (index, digest) of the local state.
        peers: The transport to the other replicas.
        linked: Returns the IDs of the connected peers. Others are not queried.
        with_sessions: Adds `sessions` and `progress` to a status.
        slack_s: Returns the time to add to every timeout for network latency.
    """

    def __init__(
        self,
        *,
        node: str,
        members: Callable[[], Sequence[str]],
        own: Callable[[], ReplicaStatus],
        digest: Callable[[], Awaitable[tuple[int, str]]],
        peers: Peers,
        linked: Callable[[], Sequence[str]],
        with_sessions: Callable[[ReplicaStatus], ReplicaStatus],
        slack_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._slack_s = slack_s
        self._node = node
        self._members = members
        self._own = own
        self._digest = digest
        self._peers = peers
        self._linked = linked
        self._with_sessions = with_sessions

    def own(self) -> ReplicaStatus:
        """Return this replica's status without the digest, `sessions` and `progress`, which are costly."""
        return self._own()

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle a `STATUS_RPC` request. Raises BadRpc."""
        request = decode_rpc(_request_decoder.decode, body)
        return msgspec.msgpack.encode(await self._local_status(digest=request.digest))

    async def gather(self, *, timeout_s: float, digest: bool) -> list[ReplicaStatus]:
        """Return the status of every member, sorted by ID, within `timeout_s` plus the slack."""
        body = msgspec.msgpack.encode(StatusRequest(digest))
        timeout_s += min(self._slack_s(), STATUS_SLACK_S_MAX)
        linked = self._linked()

        async def row(member: str) -> ReplicaStatus:
            if member == self._node:
                return await self._local_status(digest=digest)
            return (
                await self._query(member, body, timeout_s) if member in linked else ReplicaStatus(member, UNREACHABLE)
            )

        return list(await asyncio.gather(*(row(member) for member in sorted(self._members()))))

    async def _local_status(self, *, digest: bool) -> ReplicaStatus:
        """Return this replica's status. With a digest, `applied_index` is the index that the digest covers."""
        if not digest:
            return self._with_sessions(self._own())
        index, text = await self._digest()
        return replace(self._with_sessions(self._own()), applied_index=index, digest=text)

    async def _query(self, member: str, body: bytes, timeout_s: float) -> ReplicaStatus:
        try:
            return _status_decoder.decode(await self._peers.request(member, STATUS_RPC, body, timeout_s=timeout_s))
        except (SkerryError, msgspec.DecodeError, msgspec.ValidationError):
            return ReplicaStatus(member, UNREACHABLE)


def quorum_health(rows: Sequence[ReplicaStatus]) -> QuorumHealth:
    """Evaluate the quorum from the replicas' statuses.

    The cluster is available if a replica reports that it leads the highest known term, and a majority of the voters
    follow it and store its entries. During joint consensus this must hold for both voter sets. Only the voters that
    could take over count towards `survives`.
    """
    reachable = [row for row in rows if row.role != UNREACHABLE]
    term = max((row.term for row in reachable), default=0)
    # A deposed leader that is cut off may still claim to lead, but only in an older term.
    leader = next((row for row in reachable if row.role == LEADER and row.term == term), None)
    voter_sets = _voter_sets(rows, leader)

    def unavailable(why: str) -> QuorumHealth:
        return QuorumHealth(available=False, survives=0, leader=leader.id if leader else None, term=term, why=why)

    if any(row.is_reverted for row in reachable):
        return unavailable("the log has gone back: writes are halted until `skerry recover` or `skerry restore`")
    if leader is None:
        return unavailable(_unavailable_reason(rows, voter_sets, leader=None, following=()))
    # The leader names itself as the leader, so it is in this list too.
    following = [row.id for row in reachable if row.leader == leader.id and row.term == term and row.role != LEARNER]
    if _spare_voters(voter_sets, following) < 0:
        return unavailable(_unavailable_reason(rows, voter_sets, leader.id, following))
    if leader.consistency == ConsistencyStatus.SPLIT:
        return unavailable("the replicas' states differ, no majority agrees: writes are halted")

    # A replica with a full or hung disk still answers heartbeats, but cannot help to commit a write.
    # If it leads, one of the others takes over, at the latest with the next write.
    stuck = [row.id for row in reachable if not row.can_append]
    appending = [replica for replica in following if replica not in stuck]
    if _spare_voters(voter_sets, appending) < 0:
        return unavailable(
            f"{', '.join(stuck)} cannot append to the log (the disk is full or hangs): writes are halted"
        )
    behind = [row.id for row in reachable if row.id in appending and not row.condition.permits(Duty.COMMIT)]
    if _spare_voters(voter_sets, [replica for replica in appending if replica not in behind]) < 0:
        return unavailable(f"{', '.join(behind)} must catch up with the log first: writes are halted")

    working = [row.id for row in reachable if row.id in following and row.condition.permits(Duty.TAKE_OVER)]
    survives = max(0, _spare_voters(voter_sets, working))

    # Counting voters overstates the tolerance if the remaining ones could not reach each other.
    depends_on_relays = any(route.via and not route.direct for row in rows for route in row.routes)
    if depends_on_relays or disconnected_pairs([row for row in rows if row.id in working]):
        survives = _survives_with_broken_links(rows, voter_sets, working, limit=min(survives, TRIED_FAILURES_MAX))
    return QuorumHealth(available=True, survives=survives, leader=leader.id, term=term)


def disconnected_pairs(rows: Sequence[ReplicaStatus]) -> list[tuple[str, str]]:
    """Return the sorted pairs of responding replicas that have neither a working link nor a relay between them."""
    responding = {row.id for row in rows if row.role != UNREACHABLE}
    broken = [(row.id, route.to) for row in rows for route in row.routes if not route.direct and not route.via]
    return sorted({(min(pair), max(pair)) for pair in broken if responding.issuperset(pair)})


def _spare_voters(voter_sets: Sequence[Sequence[str]], working: Sequence[str]) -> int:
    """Return how many more of the voters work than a quorum needs. It is negative if there are too few."""
    return min(sum(voter in working for voter in voters) - majority(len(voters)) for voters in voter_sets)


def _survives_with_broken_links(
    rows: Sequence[ReplicaStatus], voter_sets: Sequence[Sequence[str]], following: Sequence[str], limit: int
) -> int:
    """Return how many failures, up to `limit`, always leave a connected quorum. A relay can take others with it."""
    links = {row.id: [route.to for route in row.routes if route.direct] for row in rows if row.role != UNREACHABLE}
    relays = {row.id for row in rows if row.topology != "star"}

    def leads_quorum(start: str, failed: Collection[str], granting: Collection[str]) -> bool:
        reached = [start]
        for node in reached:
            if node == start or node in relays:
                neighbours = (peer for peer in links[node] if node in links.get(peer, ()))
                reached += [peer for peer in neighbours if peer not in failed and peer not in reached]
        return _spare_voters(voter_sets, [node for node in reached if node in granting]) >= 0

    def elects_leader(failed: Collection[str]) -> bool:
        # A voter that cannot win may have the longest log, and then votes for no other. So its vote does not count.
        granting = [node for node in following if node not in failed]
        while len(able := [node for node in granting if leads_quorum(node, failed, granting)]) < len(granting):
            granting = able
        return bool(granting)

    for count in range(1, limit + 1):
        if not all(map(elects_leader, combinations(links, count))):
            return count - 1
    return limit


def _voter_sets(rows: Sequence[ReplicaStatus], leader: ReplicaStatus | None) -> tuple[tuple[str, ...], ...]:
    """Return the voter sets known to the leader, else to the most up-to-date replica, else all replicas."""
    best = leader or max(rows, key=lambda row: (row.term, row.commit_index), default=None)
    return (best.voter_sets if best else ()) or (tuple(row.id for row in rows),)


def _unreachable(rows: Sequence[ReplicaStatus]) -> list[str]:
    return [row.id for row in rows if row.role == UNREACHABLE]


def _unavailable_reason(
    rows: Sequence[ReplicaStatus], voter_sets: tuple[tuple[str, ...], ...], leader: str | None, following: Sequence[str]
) -> str:
    if _unreachable(rows) and not any(row.term for row in rows):
        return (
            f"bootstrap is waiting for {', '.join(_unreachable(rows))}: a new cluster needs all of its initial replicas"
        )
    voting = [row.id for row in rows if row.role not in (UNREACHABLE, LEARNER)]
    for voters in voter_sets:
        quorum, responding = majority(len(voters)), sum(voter in voting for voter in voters)
        if responding < quorum:
            why = f"no quorum: {responding} of {len(voters)} {_voter_noun(rows, voters)} answer, {quorum} are needed"
            return f"{why}; not reached: {', '.join(_unreachable(rows))}" if _unreachable(rows) else why
    if leader is None:
        return "no leader: an election is under way"
    voters = min(voter_sets, key=lambda voter_set: _spare_voters([voter_set], following))
    count = sum(voter in following for voter in voters)
    return (
        f"no quorum: {count} of {len(voters)} {_voter_noun(rows, voters)} follow "
        f"{leader}, {majority(len(voters))} are needed"
    )


def _voter_noun(rows: Sequence[ReplicaStatus], voters: Sequence[str]) -> str:
    return "replicas" if len(voters) == len(rows) else "voters"
