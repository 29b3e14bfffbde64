"""The agent's WebSocket session with a replica, and reconnection across replicas.

`Session` handles one connection: hello, heartbeats, status messages and log requests. `Dialer` keeps one session open,
with backoff and redirects. A protocol violation by a replica ends the session with `BadFrame`, never the agent.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Protocol

import structlog
from msgspec.structs import replace

from agents.connection import lease
from agents.errors import BadFrame, NotAdmitted, SessionLost, SessionRejected, run_in_task, unwrap_group
from agents.slots import SharedSlots
from cluster.errors import ProtocolViolation, SkerryError
from cluster.http.problems import refusal_of
from cluster.identity.certificates import Credentials
from cluster.identity.enrolment import Renewer
from cluster.identity.principal import authorization
from cluster.identity.tls import expecting
from cluster.net.interfaces import Channel, ChannelClosed, Client, DialRefused, Network
from cluster.protocols import Rng
from cluster.runtime.clock import Wakeup
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.model.agent_protocol import (
    BATCHES_PER_LEASE,
    FRAME_BYTES_MAX,
    PROVISIONAL_REFUSAL,
    RENEWALS_PER_LEASE,
    SESSION_PATH,
    AgentHello,
    AgentReply,
    Desired,
    ExecReply,
    ExecRequest,
    Frame,
    Goodbye,
    Heartbeat,
    HeartbeatConfirmed,
    LogsReply,
    LogsRequest,
    PinnedRequest,
    ProbeReply,
    ProbeRequest,
    SessionAccepted,
    SessionMessage,
    SessionRefused,
    Status,
    StatusCommitted,
    ValuesReply,
    decode_frame,
    encode_frame,
)
from scheduler.model.networking.catalog import CatalogUpdate
from scheduler.model.networking.catalog_stream import CatalogBatch, CatalogPage, CatalogSubscription
from scheduler.model.types import Taint
from scheduler.protocols import Trace

log = structlog.get_logger(__name__)

EXEC_REQUESTS_MAX = 128
PROBE_REQUESTS_MAX = 4
LOG_REQUESTS_MAX = 64
"""Maximum concurrent log requests. Further ones get the error ``overloaded``."""
REFUSALS_MAX = 1024
"""Maximum unsent ``overloaded`` replies. Further requests time out."""
SEND_TIMEOUT_S = 5.0
VALUES_TIMEOUT_S = 5.0
DIAL_TIMEOUT_S = 2.0
HELLO_TIMEOUT_S = 5.0
"""Includes the time the replica needs to commit a new registration."""
GOODBYE_TIMEOUT_S = 0.5
CLOSE_TIMEOUT_S = 10.0
"""Timeout of the WebSocket closing handshake."""

FATAL_REJECTIONS = frozenset(
    {"bad-token", "bad-certificate", "revoked", "wrong-role", "wrong-identity", "wrong-cluster", "protocol-version"}
)
"""Rejection codes that retrying cannot fix."""
TRANSIENT_REJECTIONS = frozenset(
    {"no-quorum", "not-leader", "outcome-unknown", "not-formed", "overloaded", "state-diverged", PROVISIONAL_REFUSAL}
)
"""Rejection codes that clear up with another replica or a new leader."""
UPGRADE_HINT = (
    "install one version of Skerry on all machines, restart the replicas first and then this agent; "
    "see docs/guides/upgrading.md"
)
BACKOFF_INITIAL_S = 0.1
BACKOFF_MAX_S = 3.0
RETRY_AFTER_S_MAX = 100
RETRY_SPREAD_DIVISOR = 4
"""Retries need less jitter than the first attempt, which has already spread the agents out."""
URGENT_RETRY_DIVISOR = 4
URGENT_RETRY_S = 1.0
"""Near the end of a large cluster's lease, the backoff shrinks to 1/N of what is left, but not below this time."""
OVERDUE_DIVISOR = 4
"""Shortens a large cluster's interval after a missed confirmation. Its agents need half a lease to leave a replica."""
INTERVALS_PER_USAGE = 3
"""In a large cluster, usage and metrics are sent at most once in this many normal intervals. They are costly."""
HELLO_SLACK_S = 10.0
DIAL_SLACK_DIVISOR = 2
"""In a large cluster, a dial may take 1/N of `spread_s` longer. A busy replica is slow to respond."""
DIAL_HARD_TIMEOUT_S = 10.0
"""Hard limit on one connection attempt, in case a broken connection ignores the other timeouts."""
REJECTED_ROUNDS_MAX = 2
CONNECTIONS_MAX = 4


Conditions = tuple[tuple[Taint, ...], str, str]
"""The parts of a hello that can change during a session: the node's taints, problems and address."""


Reach = Callable[[Goodbye], Awaitable[bool]]
"""Connects to the replica that a redirect names, and returns whether that worked."""


class SessionHandler(Protocol):
    """The agent, as seen by its session: supplies outgoing messages and handles incoming ones."""

    wakeup: asyncio.Event
    """Set when `next_status` or `next_subscription` may have a message to send."""

    def now_ns(self) -> int:
        """Return the lease clock (CLOCK_BOOTTIME) in nanoseconds."""
        ...

    def conditions(self) -> Conditions:
        """Return the conditions that a hello would carry now. Called for every heartbeat and status."""
        ...

    def hello(self) -> AgentHello:
        """Build the node's current registration message."""
        ...

    def on_accepted(self, response: SessionAccepted) -> None:
        """Handle the replica's acceptance. Raise SkerryError to end the session."""
        ...

    def next_heartbeat(self) -> Heartbeat:
        """Build the next numbered heartbeat."""
        ...

    def on_heartbeat_confirmed(self, message: HeartbeatConfirmed, sent_ns: int) -> None:
        """Handle the confirmation of a heartbeat that was sent at `sent_ns` (CLOCK_BOOTTIME)."""
        ...

    def on_desired(self, desired: Desired) -> None:
        """Handle a desired set: the allocations that this node should run or stop."""
        ...

    def on_catalog(self, update: CatalogPage) -> None:
        """Handle a page of the service catalog."""
        ...

    def next_subscription(self) -> CatalogSubscription | None:
        """Return the node's topics if they must be sent now."""
        ...

    def next_status(self, now_s: float) -> Status | None:
        """Return the status message to send now, if any."""
        ...

    def status_due_in(self, now_s: float) -> float | None:
        """Return the seconds until `next_status` must be called again, or None to wait for `wakeup`."""
        ...

    def on_status_committed(self, number: int, index: int) -> None:
        """Handle the commit of status message `number` at log index `index`, which is 0 if it was deferred."""
        ...

    async def logs(self, request: LogsRequest) -> LogsReply:
        """Answer a log request."""
        ...

    async def exec(self, request: ExecRequest) -> ExecReply:
        """Answer a request in an exec session."""
        ...

    async def probe(self, request: ProbeRequest) -> ProbeReply:
        """Test the workload network's path to other nodes."""
        ...


class Session:
    """One connection to a replica. Create it with `dial`, then call `run`."""

    def __init__(self, channel: Channel, peer: str, handler: SessionHandler, tracer: Trace) -> None:
        self._channel = channel
        self._peer = peer
        self._handler = handler
        self._tracer = tracer
        self._sent_ns: dict[int, int] = {}
        """When each unconfirmed heartbeat was sent, by its number."""
        self._confirmed_ns = 0
        """When the newest confirmed heartbeat was sent, or at first, when the session began."""
        self._latency_ns = 0
        """The fastest handshake or confirmation of this session. Both wait for a quorum round."""
        self.lease_ms = 0
        """Lease duration announced by the replica, or 0 if it announced none."""
        self.lease_end_ns = 0
        """The end of the lease that this session last renewed, or 0 if it has renewed none."""
        self.required_interval_s = 0.0
        """The heartbeat interval that a large cluster requires, or 0. It overrides the agent's own."""
        self.fallback: tuple[str, str] | None = None
        """See `HeartbeatConfirmed.fallback`."""
        self._is_spread = False
        self._heartbeat_due = Wakeup()
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._extra_s = 0.0
        """`lease.sparse_extra_s` as of the last confirmation."""
        self._sparse_due_s = self._early_s = 0.0
        """When the next sparse heartbeat is due on the lease clock, and how much earlier it is sent."""
        self._heartbeats_sent = 0
        self._log_slots = SharedSlots(LOG_REQUESTS_MAX)
        self._open_refusals = 0
        self._reply_turn = asyncio.Lock()
        """Large replies enter the connection's buffer one at a time, so that a heartbeat never follows many."""
        self._exec_slots = SharedSlots(EXEC_REQUESTS_MAX)
        self._open_probe_requests = 0
        self._is_moving = False
        self._value_requests: dict[int, asyncio.Future[ValuesReply]] = {}
        self._value_requests_sent = 0
        self._replica = ""
        self._supports_subscriptions = False
        self._announced: Conditions = (), "", ""
        """The conditions sent in this session's hello."""

    @property
    def replica(self) -> str:
        """ID of the replica that accepted this session, or "" before the handshake."""
        return self._replica

    @property
    def spread_s(self) -> float:
        """See `ReplicaRotation.spread_s`."""
        return min(self.required_interval_s, self.lease_ms / 1000 / RENEWALS_PER_LEASE)

    def interval_left(self) -> float | None:
        """Return the share of a sparse interval that the last renewal still covers, or None for normal heartbeats."""
        return max(0.0, 1 - self._silent_s() / self.required_interval_s) if self._extra_s else None

    def _silent_s(self) -> float:
        return (self._handler.now_ns() - self._confirmed_ns) / 1e9

    async def handshake(self) -> None:
        """Send the hello and wait for the response.

        Raises:
            SessionRejected: The replica rejected the session.
            SessionLost: The replica disconnected or violated the protocol.
        """
        hello = self._handler.hello()
        self._announced = hello.taints, hello.isolation_why, hello.address
        sent_ns = self._handler.now_ns()
        await self._send(hello)
        response = await self._receive()
        self._latency_ns = self._handler.now_ns() - sent_ns
        if isinstance(response, SessionRefused):
            raise SessionRejected(response.message, hint=response.hint, refusal=response.code)
        if not isinstance(response, SessionAccepted):
            raise BadFrame(f"{self._peer} answered the hello with {type(response).__name__}")
        self._handler.on_accepted(response)
        self._replica, self._supports_subscriptions = response.replica, response.supports_subscriptions
        self.lease_ms, self.required_interval_s = response.lease_ms, response.heartbeat_ms / 1000
        self._tracer.emit("conn", peer=response.replica, what="opened", why="session")
        log.info("session opened", replica=response.replica, address=self._peer, leader=response.leader)

    async def run(self, *, heartbeat_s: float, confirm_timeout_s: float, rng: Rng, reach: Reach | None = None) -> None:
        """Run the session until it ends. Always raises: `SessionLost` if the connection or replica failed.

        Args:
            heartbeat_s: Heartbeat interval. Capped at a sixth of the lease.
            confirm_timeout_s: How long to go without a confirmed heartbeat. 0 means a third of the lease.
            rng: Spreads the heartbeats of a large cluster over their interval.
            reach: Called for an optional redirect, which ends the session only if the call returns True.
        """
        self._confirmed_ns = self._handler.now_ns()
        reason = "closed by this agent"
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._read_loop(tasks, reach))
                tasks.create_task(self._heartbeat_loop(heartbeat_s, confirm_timeout_s, rng))
                tasks.create_task(self._status_loop())
        except BaseExceptionGroup as group:
            error = unwrap_group(group, SessionLost)
            reason = error.message
            raise error from None
        finally:
            self._cancel_heartbeat()
            for number, reply in self._value_requests.items():
                if not reply.done():
                    reply.set_result(ValuesReply(number, error="the session with the replica ended"))
            self._tracer.emit("conn", peer=self._replica, what="closed", why=reason)

    async def values(self, request: PinnedRequest) -> ValuesReply:
        """Ask for an object's values or an image's digest. Raises SessionLost if there is no response in time."""
        self._value_requests_sent += 1
        number = self._value_requests_sent
        reply: asyncio.Future[ValuesReply] = asyncio.get_running_loop().create_future()
        self._value_requests[number] = reply
        try:
            await self._send(replace(request, id=number))
            async with asyncio.timeout(VALUES_TIMEOUT_S):
                return await reply
        except TimeoutError:
            raise SessionLost(f"{self._replica} did not respond within {VALUES_TIMEOUT_S:g} s") from None
        finally:
            del self._value_requests[number]

    async def goodbye(self, reason: str) -> None:
        """Send a goodbye if the connection still works, then close it. Never raises."""
        with contextlib.suppress(SessionLost, TimeoutError):
            async with asyncio.timeout(GOODBYE_TIMEOUT_S):
                await self._send(Goodbye(reason))
        await _close_channel(self._channel)

    async def _read_loop(self, tasks: asyncio.TaskGroup, reach: Reach | None = None) -> None:
        while True:
            message = await self._receive()
            if isinstance(message, Desired | HeartbeatConfirmed) and message.committed_status:
                self._handler.on_status_committed(message.committed_status, 0)
            match message:
                case HeartbeatConfirmed():
                    self._confirm(message)
                case Desired():
                    self._handler.on_desired(message)
                case StatusCommitted():
                    self._handler.on_status_committed(message.number, message.index)
                case ValuesReply():
                    if (reply := self._value_requests.get(message.id)) is not None and not reply.done():
                        reply.set_result(message)
                case LogsRequest():
                    self._on_logs_request(message, tasks)
                case ExecRequest():
                    self._on_exec_request(message, tasks)
                case ProbeRequest():
                    self._on_probe_request(message, tasks)
                case CatalogUpdate() | CatalogBatch():
                    self._handler.on_catalog(message)
                case SessionRefused():
                    raise SessionLost(f"{self._replica} ended the session: {message.message}")
                case Goodbye():
                    self._on_goodbye(message, tasks, reach)
                case _:
                    raise BadFrame(f"{self._replica} sent {type(message).__name__} in a session")

    def _on_goodbye(self, goodbye: Goodbye, tasks: asyncio.TaskGroup, reach: Reach | None) -> None:
        if not goodbye.is_optional or reach is None:
            raise self._ended_by(goodbye)
        if not self._is_moving:
            self._is_moving = True
            tasks.create_task(self._try_to_move(goodbye, reach))

    async def _try_to_move(self, goodbye: Goodbye, reach: Reach) -> None:
        if await reach(goodbye):
            raise self._ended_by(goodbye)
        self._is_moving = False

    def _ended_by(self, goodbye: Goodbye) -> SessionLost:
        why = f"{self._replica} closed the session: {goodbye.why}"
        return SessionLost(why, owner=goodbye.owner, owner_address=goodbye.address, goodbye=True)

    async def _heartbeat_loop(self, heartbeat_s: float, configured_timeout_s: float, rng: Rng) -> None:
        """Send heartbeats. Raise SessionLost if they go unconfirmed, so that another replica can renew the lease.

        A large cluster dictates the interval (`required_interval_s`). To spare its replicas, the agent then starts at a
        random point of the interval, and omits the usage from most heartbeats.

        A sparse interval applies only after a confirmation. An unconfirmed heartbeat is repeated, and its replica is
        left, as soon after it as with normal heartbeats.
        """
        usage_due_ns = 0.0
        while True:
            required_s = self.required_interval_s
            interval_s, confirm_timeout_s = lease.heartbeat_timing(
                self.lease_ms, required_s or heartbeat_s, 0.0 if required_s else configured_timeout_s
            )
            confirm_timeout_s += self._extra_s
            silent_s = self._silent_s()
            if silent_s > confirm_timeout_s + self._latency_ns / 1e9:
                raise SessionLost(f"{self._replica} confirmed no heartbeat for {silent_s:.1f} s", is_silent=True)
            self._check_conditions()
            heartbeat = self._handler.next_heartbeat()
            now_ns = self._sent_ns[heartbeat.number] = self._handler.now_ns()
            if required_s and now_ns < usage_due_ns:
                heartbeat = replace(heartbeat, usage={}, unsteady=(), metrics=None, usage_omitted=True)
            else:  # half an interval early, so that an early timer does not cost a whole interval
                usage_due_ns = now_ns + (INTERVALS_PER_USAGE - 0.5) * interval_s * 1e9
            sparse_s = interval_s + lease.sparse_extra_s(self.lease_ms, required_s)
            if required_s and not self._is_spread:  # many nodes connect, or learn of a new interval, at the same moment
                self._is_spread = True
                sparse_s = jitter_s(rng, sparse_s)
                interval_s = min(interval_s, sparse_s)
            elif required_s:
                interval_s = max(min(interval_s, confirm_timeout_s - silent_s), interval_s / OVERDUE_DIVISOR)
            self._sparse_due_s = now_ns / 1e9 + self._early_s + sparse_s
            self._schedule_heartbeat(interval_s)
            await self._send(heartbeat, confirm_timeout_s)
            await self._heartbeat_due.wait()

    def _schedule_heartbeat(self, delay_s: float) -> None:
        self._cancel_heartbeat()
        self._heartbeat_timer = self._heartbeat_due.set_after(delay_s)

    def _cancel_heartbeat(self) -> None:
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()

    def _postpone_heartbeat(self) -> None:
        """Wait for the rest of a sparse interval, now that every heartbeat is confirmed.

        A replica confirms a batch of nodes at once. They all wait for a whole number of batch intervals, so their next
        heartbeats arrive together and wake the replica once. The remainder is carried over. Otherwise the groups would
        drift and merge into ever larger bursts.
        """
        left_s = max(0.0, self._sparse_due_s - self._handler.now_ns() / 1e9)
        self._early_s = left_s % (self.lease_ms / 1000 / BATCHES_PER_LEASE)
        self._schedule_heartbeat(left_s - self._early_s)

    async def _status_loop(self) -> None:
        """Send subscriptions and status messages, resending each status until it is committed."""
        loop = asyncio.get_running_loop()
        while True:
            self._handler.wakeup.clear()
            self._check_conditions()
            subscription = self._handler.next_subscription() if self._supports_subscriptions else None
            if subscription is not None:
                await self._send(subscription)
            status = self._handler.next_status(loop.time())
            if status is not None:
                await self._send(status)
            due_s = self._handler.status_due_in(loop.time())
            try:
                async with asyncio.timeout(due_s):
                    await self._handler.wakeup.wait()
            except TimeoutError:
                continue

    def _check_conditions(self) -> None:
        """Reconnect to the same replica if the node's conditions changed, because only a hello carries them."""
        if self._handler.conditions() != self._announced:
            raise SessionLost("the taints, problems or address of this node have changed", owner=self._replica)

    def _confirm(self, message: HeartbeatConfirmed) -> None:
        """Handle a confirmation. It counts from when its heartbeat was sent, because it may have been delayed."""
        sent_ns = self._sent_ns.get(message.number)
        if sent_ns is None:
            return
        self.fallback = message.fallback
        self._confirmed_ns = max(self._confirmed_ns, sent_ns)
        self.lease_end_ns = lease.deadline_ns(sent_ns, message.lease_ms * lease.MS_NS)
        self._latency_ns = min(self._latency_ns, self._handler.now_ns() - sent_ns)
        self._sent_ns = {number: at for number, at in self._sent_ns.items() if number > message.number}
        timing = message.lease_ms, message.heartbeat_ms / 1000
        if message.lease_ms and timing != (self.lease_ms, self.required_interval_s):
            self.lease_ms, self.required_interval_s = timing
            self._is_spread = False
            self._heartbeat_due.set()
        self._extra_s = lease.sparse_extra_s(self.lease_ms, self.required_interval_s)
        if self._extra_s and not self._sent_ns:
            self._postpone_heartbeat()
        self._handler.on_heartbeat_confirmed(message, sent_ns)

    def _on_logs_request(self, request: LogsRequest, tasks: asyncio.TaskGroup) -> None:
        if self._log_slots.try_take(request.allocation):
            tasks.create_task(self._send_logs(request))
        elif self._open_refusals < REFUSALS_MAX:  # in a task, because confirmations must be read meanwhile
            self._open_refusals += 1
            tasks.create_task(self._refuse_logs(request))

    async def _send_logs(self, request: LogsRequest) -> None:
        try:
            await self._send_reply(await self._handler.logs(request))
        finally:
            self._log_slots.release(request.allocation)

    async def _refuse_logs(self, request: LogsRequest) -> None:
        try:
            await self._send_reply(LogsReply(request.id, (), request.cursor, True, "overloaded"))
        finally:
            self._open_refusals -= 1

    async def _send_reply(self, reply: AgentReply) -> None:
        async with self._reply_turn:
            await self._send(reply)

    def _on_exec_request(self, request: ExecRequest, tasks: asyncio.TaskGroup) -> None:
        if self._exec_slots.try_take(request.allocation):  # otherwise it times out, and the client repeats it
            tasks.create_task(self._send_exec(request))

    async def _send_exec(self, request: ExecRequest) -> None:
        try:
            await self._send_reply(await self._handler.exec(request))
        finally:
            self._exec_slots.release(request.allocation)

    def _on_probe_request(self, request: ProbeRequest, tasks: asyncio.TaskGroup) -> None:
        if self._open_probe_requests < PROBE_REQUESTS_MAX:  # otherwise it times out
            self._open_probe_requests += 1
            tasks.create_task(self._send_probe(request))

    async def _send_probe(self, request: ProbeRequest) -> None:
        try:
            await self._send_reply(await self._handler.probe(request))
        finally:
            self._open_probe_requests -= 1

    async def _send(self, message: SessionMessage, timeout_s: float = SEND_TIMEOUT_S) -> None:
        message_id, lamport, hlc = self._tracer.stamp_send()
        if not self._should_trace(message):
            message_id = ""  # the receiver then does not trace it either
        data = encode_frame(Frame(message_id, lamport, hlc, message))
        if message_id:
            kind = type(message).__name__
            self._tracer.emit("send", m=message_id, to=self._replica or self._peer, type=kind, bytes=len(data))
        try:
            async with asyncio.timeout(timeout_s):
                await self._channel.send_bytes(data)
        except TimeoutError:
            raise SessionLost(f"sending to {self._peer} timed out after {timeout_s:g} s") from None
        except ConnectionError as error:
            raise SessionLost(f"sending to {self._peer} failed: {error}") from None

    async def _receive(self) -> SessionMessage:
        try:
            data = await self._channel.receive()
        except ChannelClosed as error:
            raise SessionLost(f"{self._peer} closed the connection ({error.code})") from None
        except ProtocolViolation as error:
            raise BadFrame(f"{self._peer} violated the protocol: {error.message}") from None
        try:
            frame = decode_frame(data)
        except DECODE_ERRORS as error:
            raise BadFrame(f"{self._peer} sent an undecodable frame: {error}") from None
        self._tracer.observe(frame.lc, frame.hlc)
        if frame.m:
            kind = type(frame.body).__name__
            self._tracer.emit("recv", m=frame.m, fr=self._replica or self._peer, type=kind, bytes=len(data))
        return frame.body

    def _should_trace(self, message: SessionMessage) -> bool:
        """Return whether to trace `message`. Heartbeats are sampled, and exec sessions are never traced."""
        if not isinstance(message, Heartbeat):
            return not isinstance(message, ExecReply)
        self._heartbeats_sent += 1
        sample = self._tracer.heartbeat_sample
        return sample > 0 and (self._heartbeats_sent - 1) % sample == 0


def jitter_s(rng: Rng, longest_s: float) -> float:
    """Return a random delay of up to `longest_s` seconds."""
    return longest_s and longest_s * (1 + rng.below(1000)) / 1000


async def dial(
    client: Client,
    address: str,
    token: str,
    handler: SessionHandler,
    tracer: Trace,
    slack_s: float = 0.0,
    *,
    path: str = SESSION_PATH,
    turn: asyncio.Lock | None = None,
    connect_s: float = DIAL_TIMEOUT_S,
    channel: Channel | None = None,
) -> Session:
    """Open a session with the replica at `address` (``host:port``) and complete the handshake.

    `connect_s` limits the WebSocket upgrade, and `slack_s` extends the handshake's timeout. Dials that share `turn`
    connect in parallel, but say hello one at a time. `channel` is an unused connection to `address`, if one exists.

    Raises:
        SessionRejected: The replica rejected the session.
        SessionLost: The replica is unreachable or violated the protocol.
        SkerryError: Raised by `SessionHandler.on_accepted`.
    """
    if channel is None:
        channel = await _upgrade(client, address, token, path, connect_s)
    session = Session(channel, address, handler, tracer)
    try:
        async with turn or contextlib.nullcontext(), asyncio.timeout(HELLO_TIMEOUT_S + slack_s):
            await session.handshake()
    except TimeoutError:
        await _close_channel(channel)
        raise SessionLost(f"{address} did not answer the hello within {HELLO_TIMEOUT_S + slack_s} s") from None
    except BaseException:
        await _close_channel(channel)
        raise
    return session


async def _upgrade(client: Client, address: str, token: str, path: str, timeout_s: float) -> Channel:
    headers = authorization(token)
    try:
        async with asyncio.timeout(timeout_s):
            with expecting():
                return await client.dial(
                    address, path, headers=headers, frame_bytes_max=FRAME_BYTES_MAX, close_s=CLOSE_TIMEOUT_S
                )
    except DialRefused as error:
        raise _upgrade_error(address, error) from None
    except TimeoutError:
        raise SessionLost(f"{address} did not answer within {timeout_s} s", is_silent=True) from None
    except ConnectionError as error:
        raise SessionLost(f"{address} cannot be reached: {error}") from None


def _upgrade_error(address: str, error: DialRefused) -> SessionRejected | SessionLost:
    code, message, hint = refusal_of(error)
    if error.status in (401, 403):
        return SessionRejected(
            f"{address} does not accept this agent's credentials: {message}",
            hint=hint or "check security.tls_dir or security.node_token",
            refusal=code if code in FATAL_REJECTIONS else "bad-token",
        )
    if error.status == 404:
        advice = "; agents join at a replica's link port, not its API port"
    else:
        advice = f": {message} ({hint})" if hint else ""
    retry_after = error.header("Retry-After")[:9]
    return SessionLost(
        f"{address} answered the session request with HTTP {error.status}{advice}",
        retry_after_s=min(int(retry_after), RETRY_AFTER_S_MAX) if retry_after.isdecimal() else 0,
    )


async def _close_channel(channel: Channel) -> None:
    """Close the channel, waiting only briefly for the peer."""
    with contextlib.suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(GOODBYE_TIMEOUT_S):
            await channel.close()


class ReplicaRotation:
    """Choose the next replica to dial and the backoff before dialing it. Does no I/O.

    Replicas are tried round-robin, and the backoff grows only after a whole round fails. The rotation gives up after
    `REJECTED_ROUNDS_MAX` rounds' worth of fatal rejections, but only if no replica ever accepted this process. One
    misconfigured replica therefore cannot stop a working agent.

    Attributes:
        spread_s: In a large cluster, a sixth of the lease. A failed replica then has thousands of agents, so they
            wait for a random part of it and choose the next replica at random. 0 in a small cluster.
    """

    def __init__(self, replicas: tuple[str, ...], rng: Rng) -> None:
        assert replicas, "an agent needs a replica to dial"
        self._configured = self._replicas = replicas
        self._rng = rng
        self._index = rng.below(len(replicas))
        self.spread_s = 0.0
        self._failures = 0
        self._rejections = 0
        self._ever_accepted = False
        self._silent_addresses: set[str] = set()
        self._failed_redirects = 0
        self._index_of: dict[str, int] = {}
        """Replica ID -> index of its address in `_replicas`."""

    @property
    def address(self) -> str:
        """The replica to dial now."""
        return self._replicas[self._index]

    @property
    def addresses(self) -> tuple[str, ...]:
        """All replicas, starting with the one to dial now."""
        return (*self._replicas[self._index :], *self._replicas[: self._index])

    @property
    def slack_s(self) -> float:
        """Extra time for the handshake once a whole round has failed, in case the quorum is only slow."""
        return HELLO_SLACK_S if self._failures >= len(self._replicas) else 0.0

    def add_replicas(self, added: tuple[str, ...]) -> None:
        """Append the addresses of replicas that joined the cluster after the agent was configured."""
        known = len(self._configured)
        self._replicas = (*self._configured, *(address for address in added if address not in self._configured))
        self._index_of = {replica: index for replica, index in self._index_of.items() if index < known}
        self._index %= len(self._replicas)

    def accepted(self, replica: str) -> None:
        """Record that `replica` accepted a session at the current address."""
        self._ever_accepted = True
        self._index_of[replica] = self._index

    def redirected(self, replica: str, address: str = "") -> float:
        """Follow a redirect to `replica`, which owns this node, and return the backoff in seconds."""
        index = self._replicas.index(self.target_of(replica, address))
        backoff_s = self._advance(fatal=False)
        self._index = index
        return backoff_s

    def target_of(self, replica: str, address: str) -> str:
        """Return the address to dial for a redirect to `replica`.

        `address` is where the other replicas reach it. If this agent knows neither that nor another address of it,
        pick an address that is not known to belong to another replica: a different one after each `redirect_failed`.
        """
        known = self._find(replica, address)
        if known is None:
            rest = [(self._index + 1 + step) % len(self._replicas) for step in range(len(self._replicas))]
            candidates = [index for index in rest if index not in self._index_of.values()] or rest
            known = candidates[self._failed_redirects % len(candidates)]
        return self._replicas[known]

    def redirect_failed(self) -> None:
        """Record that the target of a redirect could not be reached."""
        self._failed_redirects += 1

    def prefer(self, replica: str, address: str) -> None:
        """Dial `replica` next, if this agent knows an address of it. Call it after `failed`."""
        if (known := self._find(replica, address)) is not None:
            self._index = known

    def _find(self, replica: str, address: str) -> int | None:
        return self._index_of.get(replica, self._replicas.index(address) if address in self._replicas else None)

    def confirmed(self) -> None:
        """Reset the backoff after a confirmed heartbeat."""
        self._failures = 0
        self._silent_addresses.clear()

    def timed_out(self) -> None:
        """Record that the current replica did not answer. Call it before `failed`."""
        self._silent_addresses.add(self.address)

    def restart_at(self, address: str) -> None:
        """Dial `address` next, and reset the backoff."""
        if address in self._replicas:
            self._index, self._failures = self._replicas.index(address), 0

    def failed(
        self, *, fatal: bool, retry_after_s: float = 0.0, interval_left: float | None = None, lease_left_s: float = 0.0
    ) -> float:
        """Advance to another replica after a failure, and return the backoff in seconds.

        A busy replica's `retry_after_s` adds a random delay of up to that long.

        Sparse heartbeats leave less of the lease. So `Session.interval_left` replaces most of the random delay, and the
        nodes whose leases end first dial first. It spreads them too, because their heartbeats are spread.
        Later attempts keep that order by `lease_left_s`, until the lease has ended.
        """
        is_first = not self._failures
        if retry_after_s:
            self._silent_addresses.discard(self.address)
        if self.spread_s and is_first and len(self._replicas) > 2:
            self._index += self._rng.below(len(self._replicas) - 1)
        backoff_s = self._advance(fatal=fatal)
        if self.spread_s and not is_first and lease_left_s > 0:
            while retry_after_s and self.address in self._silent_addresses:
                # The others are only busy. Another timeout here would use up much of the lease.
                self._index = (self._index + 1) % len(self._replicas)
            return self._retry_within_lease_s(lease_left_s, retry_after_s)
        spread_s = self.spread_s if is_first and interval_left is None else self.spread_s / RETRY_SPREAD_DIVISOR
        turn_s = (interval_left or 0.0) * (self.spread_s - spread_s)
        return backoff_s + turn_s + jitter_s(self._rng, max(spread_s, retry_after_s))

    def _retry_within_lease_s(self, lease_left_s: float, retry_after_s: float) -> float:
        """Return a backoff that grows up to `spread_s`, but becomes short for the last `spread_s` of the lease.

        Busy replicas admit whichever agent dials next, so the nodes that have time must leave those turns to the rest.
        """
        grown_s = self.spread_s * min(1, (self._failures - 1) / RETRY_SPREAD_DIVISOR)
        affordable_s = max(lease_left_s - self.spread_s, lease_left_s / URGENT_RETRY_DIVISOR, URGENT_RETRY_S)
        longest_s = min(max(grown_s, retry_after_s), affordable_s)
        return longest_s / 2 + jitter_s(self._rng, longest_s / 2)

    def _advance(self, *, fatal: bool) -> float:
        """Move on to the next replica. Return 50 to 100% of a backoff that doubles with each failed round."""
        self._index = (self._index + 1) % len(self._replicas)
        self._rejections += 1 if fatal else 0
        rounds = self._failures // len(self._replicas)
        self._failures += 1
        longest = BACKOFF_MAX_S if fatal else min(BACKOFF_MAX_S, BACKOFF_INITIAL_S * 2 ** min(rounds, 16))
        return longest * (0.5 + self._rng.below(1001) / 2000)

    @property
    def should_give_up(self) -> bool:
        """Whether the agent was never accepted and has had too many fatal rejections."""
        return not self._ever_accepted and self._rejections >= REJECTED_ROUNDS_MAX * len(self._replicas)


class Dialer:
    """Keep one session open, reconnecting to the next replica whenever it ends."""

    def __init__(
        self,
        replicas: tuple[str, ...],
        token: str,
        handler: SessionHandler,
        tracer: Trace,
        rng: Rng,
        network: Network,
    ) -> None:
        self._rotation = ReplicaRotation(replicas, rng)
        self._rng = rng
        self._token = token
        self._handler = handler
        self._tracer = tracer
        self._network = network
        self._session: Session | None = None
        self._interrupt: asyncio.Timeout | None = None
        self._hurry_to = ""
        self._reached: tuple[str, Channel] | None = None
        """The address and the connection for the next session, opened while the previous one still ran."""
        self._lease_end_ns = 0
        self.online, self.offline = asyncio.Event(), asyncio.Event()
        """Exactly one of them is set: `online` while a session is open."""
        self.offline.set()

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all replicas."""
        return self._rotation.addresses

    @property
    def spread_s(self) -> float:
        """See `ReplicaRotation.spread_s`."""
        return self._rotation.spread_s

    def hurry(self, address: str) -> None:
        """Unless a session is open, abandon the current dial or backoff and dial `address`."""
        if self._session is None and self._interrupt is not None and not self._interrupt.expired():
            self._hurry_to = address
            self._interrupt.reschedule(0)

    @property
    def connected(self) -> bool:
        """Whether a session is currently open."""
        return self._session is not None

    async def values(self, request: PinnedRequest) -> ValuesReply:
        """Call `Session.values` on the current session. Raises SessionLost if there is none."""
        if self._session is None:
            raise SessionLost("the agent is not connected to a replica")
        return await self._session.values(request)

    def confirmed(self) -> None:
        """Reset the backoff after a confirmed heartbeat."""
        self._rotation.confirmed()

    def add_replicas(self, added: tuple[str, ...]) -> None:
        """Append the addresses of replicas that joined the cluster after the agent was configured."""
        self._rotation.add_replicas(added)

    async def run(self, *, heartbeat_s: float, confirm_timeout_s: float) -> None:
        """Keep a session open until cancelled, then send a goodbye.

        Raises:
            NotAdmitted: The cluster permanently rejects this agent. See `ReplicaRotation`.
        """
        async with self._network.client(connections_max=CONNECTIONS_MAX, reuse=False) as client:
            while True:
                try:
                    # This timeout expires only when `hurry` reschedules it.
                    async with asyncio.timeout(None) as self._interrupt:
                        backoff_s = await run_in_task(self._run_session(client, heartbeat_s, confirm_timeout_s))
                        await asyncio.sleep(backoff_s)
                except TimeoutError:
                    self._rotation.restart_at(self._hurry_to)
                finally:
                    self._interrupt = None

    async def renew(self, credentials: Credentials) -> None:
        """Keep the node's certificate valid until cancelled."""
        await Renewer(credentials, self._network, lambda: self._rotation.addresses).run()

    async def _run_session(self, client: Client, heartbeat_s: float, confirm_timeout_s: float) -> float:
        """Dial and run one session. Return the backoff in seconds before the next one."""
        channel = await self._take_reached()
        address = self._rotation.address
        busy_s = self._rotation.spread_s / DIAL_SLACK_DIVISOR
        slack_s = max(self._rotation.slack_s, busy_s)
        connect_s = DIAL_TIMEOUT_S + busy_s
        session: Session | None = None
        try:
            dialing = dial(
                client, address, self._token, self._handler, self._tracer, slack_s, connect_s=connect_s, channel=channel
            )
            session = await _with_hard_timeout(dialing, address, DIAL_HARD_TIMEOUT_S + slack_s + busy_s)
            self._rotation.accepted(session.replica)
            self._session = session
            self.offline.clear()
            self.online.set()
            try:
                reach = partial(self._reach, client, session)
                await session.run(
                    heartbeat_s=heartbeat_s, confirm_timeout_s=confirm_timeout_s, rng=self._rng, reach=reach
                )
            finally:
                self._rotation.spread_s = session.spread_s
                self._lease_end_ns = max(self._lease_end_ns, session.lease_end_ns)
        except SessionRejected as error:
            return self._on_rejected(address, error)
        except SessionLost as error:
            if session is None:
                self._tracer.emit("conn", peer=address, what="refused", why=error.message)
            owner = str(error.details.get("owner", ""))
            if owner:
                log.info("reconnecting", replica=owner, address=address, why=error.message)
                backoff_s = self._rotation.redirected(owner, str(error.details.get("owner_address", "")))
                return 0.0 if self._reached else backoff_s  # a replica that has just answered may fail meanwhile
            log.warning("session lost" if session else "replica unreachable", address=address, why=error.message)
            if error.details.get("is_silent"):
                self._rotation.timed_out()
            backoff_s = self._rotation.failed(
                fatal=False,
                retry_after_s=error.details.get("retry_after_s", 0),
                interval_left=session.interval_left() if session else None,
                lease_left_s=self._lease_left_s(),
            )
            if session is not None and session.fallback is not None:
                self._rotation.prefer(*session.fallback)
            return backoff_s
        finally:
            self._session = None
            self.online.clear()
            self.offline.set()
            if session is not None:
                await session.goodbye("closed by the agent")
        raise AssertionError("a session only ends by an exception")

    async def _reach(self, client: Client, session: Session, redirect: Goodbye) -> bool:
        """Open the connection for the next session while `session` still renews the lease. Implements `Reach`."""
        address = self._rotation.target_of(redirect.owner, redirect.address)
        connect_s = DIAL_TIMEOUT_S + session.spread_s / DIAL_SLACK_DIVISOR
        try:
            self._reached = address, await _upgrade(client, address, self._token, SESSION_PATH, connect_s)
        except (SessionLost, SessionRejected) as error:
            self._rotation.redirect_failed()
            self._tracer.emit("conn", peer=address, what="refused", why=error.message)
            log.info("redirect not followed", replica=redirect.owner, address=address, why=error.message)
            return False
        return True

    async def _take_reached(self) -> Channel | None:
        """Return the connection that `_reach` opened, if it leads to the replica to dial now."""
        if self._reached is None:
            return None
        (address, channel), self._reached = self._reached, None
        if address == self._rotation.address:
            return channel
        await _close_channel(channel)
        return None

    def _lease_left_s(self) -> float:
        return (self._lease_end_ns - self._handler.now_ns()) / 1e9

    def _on_rejected(self, address: str, error: SkerryError) -> float:
        code = str(error.details.get("refusal", error.code))
        fatal = code in FATAL_REJECTIONS
        self._tracer.emit("conn", peer=address, what="refused", why=code)
        log_at_level = log.warning if code in TRANSIENT_REJECTIONS else log.error
        # A replica cannot know the procedure of a later release, and that of 0.3.0 advises going back.
        hint = UPGRADE_HINT if code == "protocol-version" else error.hint
        log_at_level("replica rejected this agent", address=address, code=code, why=error.message, hint=hint)
        backoff_s = self._rotation.failed(fatal=fatal, lease_left_s=self._lease_left_s())
        if self._rotation.should_give_up:
            raise NotAdmitted(
                f"no replica accepts this agent; {address} returned {code}: {error.message}",
                hint=hint,
                refusal=code,
            )
        return backoff_s


async def _with_hard_timeout(dialing: Coroutine[Any, Any, Session], address: str, timeout_s: float) -> Session:
    """Await a dial with a hard timeout. Raises SessionLost even if the dial ignores cancellation."""
    task = asyncio.ensure_future(dialing)
    try:
        done, _ = await asyncio.wait({task}, timeout=timeout_s)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task}, timeout=1.0)
        raise
    if not done:
        task.cancel()
        raise SessionLost(f"{address} did not answer within {timeout_s:g} s")
    return task.result()
