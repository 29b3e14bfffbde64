"""Forward lease renewals to the leader in batches. Also holds the base class of the leader's lease managers.

Nodes and client sessions each have their own RPC. A failed renewal is not retried, because the holder sends another one
anyway. A renewal never joins an RPC that was sent before it arrived: its confirmation must come from a quorum round
that the leader started after receiving it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec
from msgspec import Struct

from cluster.constant_functions import always_zero
from cluster.errors import SkerryError
from cluster.runtime.clock import Wakeup
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.telemetry.log import Logger
from raft.errors import NotLeader
from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.model.agent_protocol import BATCHES_PER_LEASE
from scheduler.model.commands import Command, encode
from scheduler.replication.proposals import BadRpc, Batcher, Consensus, Peers, decode_rpc
from scheduler.state import ClusterState

RENEW = "renew"
RENEW_CLIENTS = "renew-clients"
ROUND_S = 1.5
"""Timeout of one batch."""
ROUNDS_PER_LEASE = 10
"""Once leases have grown, a batch may take 1/N of the lease. A shorter timeout fails every batch on busy replicas."""
ROUND_GAP_S = 0.1
"""Delay before the next batch is sent while one is still in flight. It is small compared with a lease."""
CALL_RENEWALS_MAX = 4_096
PROPOSE_S = 5.0
RETRY_S = 0.1
IDLE_NS = 5_000 * MS_NS

GRANTED = ""
WITHHELD = "withheld"
"""Not granted for now: the holder's expiry is being committed, or the leader has not seen it register yet."""
REREGISTER_CODES = frozenset({"no-such-node", "stale-incarnation", "node-lost"})
"""Codes that require the node to register again before it gets a lease."""


class Renewal(Struct, frozen=True, gc=False, array_like=True):
    """A request to renew one lease. For a client session, `node` is the session ID."""

    node: str
    incarnation: str
    number: int


class RenewRequest(Struct, frozen=True, gc=False, array_like=True):
    """A batch of renewals to confirm within `timeout_ms`, by a quorum round that starts after it arrives."""

    renewals: tuple[Renewal, ...]
    timeout_ms: int


class Grant(Struct, frozen=True, gc=False, array_like=True):
    """The result of one renewal: `GRANTED` with the lease duration, or an error code with 0 ms."""

    code: str
    lease_ms: int
    registration: int
    heartbeat_ms: int = 0


def batch_delay_s(lease_ns: int, request: RenewRequest) -> float:
    """Return how long the leader may delay a confirmation round so that more renewals share it, in seconds.

    The delay is at most a twentieth of the lease, so the holder gets its confirmation before the next renewal is due.
    It is also at most a third of the request's timeout.
    """
    return min(lease_ns / 20e9, request.timeout_ms / 3000)


class RenewResponse(Struct, frozen=True, gc=False, array_like=True):
    """The confirmed log index and one grant per renewal, in request order."""

    index: int
    grants: tuple[Grant, ...]


class RenewalHandler(Protocol):
    """The leader-side handler of renewals."""

    async def renew(self, request: RenewRequest) -> RenewResponse:
        """Record and confirm a batch of renewals. Raises SkerryError."""
        ...


class Renewer(Protocol):
    """The part of `RenewalForwarder` that client sessions use."""

    async def renew(self, renewal: Renewal) -> tuple[int, Grant]:
        """Renew a lease and return (confirmed index, grant)."""
        ...


RenewalResult = tuple[int, Grant] | SkerryError
"""The confirmed index and the grant, or why the renewal could not be confirmed."""


class NodeRenewer(Protocol):
    """The part of `RenewalForwarder` that agent sessions use."""

    def start_renewal(self, renewal: Renewal, done: Callable[[RenewalResult], None]) -> None:
        """Renew a lease and pass the result to `done`, which must not raise."""
        ...


class LeaseManager:
    """Base of the leader-side managers of node leases and client session leases.

    Args:
        node: This replica's ID.
        consensus: The local Raft driver.
        term: Returns the current Raft term.
        state: The replicated state, read-only here.
        timing: Lease timing, which must be equal on all replicas. Client sessions use only its drift and margin.
        now_ns: Nanoseconds on CLOCK_BOOTTIME.
        wall_ms: Unix milliseconds, for display only.
        detect_stall: Makes the `BlindnessDetector` report a stall that it has not noticed yet.
    """

    def __init__(
        self,
        *,
        node: str,
        consensus: Consensus,
        term: Callable[[], int],
        state: ClusterState,
        timing: LeaseTiming,
        log: Logger,
        now_ns: Callable[[], int],
        wall_ms: Callable[[], int],
        detect_stall: Callable[[], None] = lambda: None,
    ) -> None:
        self._detect_stall = detect_stall
        self._node = node
        self._consensus = consensus
        self._current_term = term
        self._state = state
        self._timing = timing
        self._log = log
        self._now_ns = now_ns
        self._wall_ms = wall_ms
        self._term = 0
        self._seen_index = 0
        self._woken = Wakeup()

    def _not_leader(self) -> NotLeader:
        return NotLeader(
            f"cannot renew leases: {self._node} is not the active leader",
            hint="send the request to the leader",
            leader=self._consensus.leader,
        )

    async def _propose_until_applied(self, command: Command) -> object:
        """Propose an idempotent command until it is applied, and return its result; None if the term ends first."""
        while self._term == self._current_term():
            try:
                return (await self._consensus.propose(encode(command), timeout_s=PROPOSE_S)).result
            except SkerryError as error:
                self._log.warning("a lease command was not committed", code=error.code, why=error.message)
                await asyncio.sleep(RETRY_S)
        return None


_request_decoder = msgspec.msgpack.Decoder(RenewRequest)
_response_decoder = msgspec.msgpack.Decoder(RenewResponse)


class RenewalForwarder:
    """Batch the renewals that arrive at this replica and send them to the leader.

    Args:
        node: This replica's ID.
        leader: Returns the current leader, if known.
        peers: The transport to the other replicas.
        manager: Handles the batches when this replica is the leader.
        method: The name of the RPC.
        slack_s: Returns the time to add to a batch's timeout for network latency.
        lease_bound_ms: Returns the duration to which leases have grown, or 0.

    Attributes:
        on_answered: Called with the renewals of each batch and their grants.
    """

    def __init__(
        self,
        *,
        node: str,
        leader: Callable[[], str | None],
        peers: Peers,
        manager: RenewalHandler,
        method: str = RENEW,
        slack_s: Callable[[], float] = lambda: 0.0,
        lease_bound_ms: Callable[[], int] = always_zero,
    ) -> None:
        self.on_answered: list[Callable[[Sequence[Renewal], Sequence[Grant]], None]] = []
        self._slack_s = slack_s
        self._lease_bound_ms = lease_bound_ms
        self._node = node
        self._method = method
        self._leader = leader
        self._peers = peers
        self._manager = manager
        self._batcher = Batcher(
            self._round,
            gap_s=ROUND_GAP_S,
            batch_max=CALL_RENEWALS_MAX,
            interval_s=lambda: lease_bound_ms() / 1000 / BATCHES_PER_LEASE,
        )

    async def renew(self, renewal: Renewal) -> tuple[int, Grant]:
        """Renew one lease and return (confirmed index, grant).

        Raises:
            SkerryError: The renewal could not be confirmed.
        """
        return await self._batcher.submit(renewal)

    def start_renewal(self, renewal: Renewal, done: Callable[[RenewalResult], None]) -> None:
        """Like `renew`, but without a task. See `Batcher.add`."""
        self._batcher.add(renewal, done)

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle a batch of renewals from another replica."""
        request = decode_rpc(_request_decoder.decode, body)
        return msgspec.msgpack.encode(await self._manager.renew(request))

    async def run(self) -> None:
        """Send batches until cancelled."""
        await self._batcher.run()

    async def _round(self, batch: Sequence[Renewal]) -> Sequence[tuple[int, Grant]]:
        timeout_s = max(ROUND_S, self._lease_bound_ms() / 1000 / ROUNDS_PER_LEASE) + self._slack_s()
        reply = await self._confirm(RenewRequest(tuple(batch), int(timeout_s * 1000)))
        if len(reply.grants) != len(batch):
            raise BadRpc("the leader returned the wrong number of grants")
        for callback in self.on_answered:
            callback(batch, reply.grants)
        return [(reply.index, grant) for grant in reply.grants]

    async def _confirm(self, request: RenewRequest) -> RenewResponse:
        leader = self._leader()
        if leader is None:
            raise NotLeader("no leader is known", hint="dial another replica", leader=None)
        if leader == self._node:
            return await self._manager.renew(request)
        timeout_s = request.timeout_ms / 1000
        body = await self._peers.request(leader, self._method, msgspec.msgpack.encode(request), timeout_s=timeout_s)
        try:
            return _response_decoder.decode(body)
        except DECODE_ERRORS as error:
            raise BadRpc(f"{leader} sent a malformed renewal response: {error}") from None
