"""Outbound links: dial a peer, check the connection with pings, and batch queued items into frames.

- A suspect connection stays open until a new one replaces it. In a one-way partition it may still deliver although no
  pong returns, and a new handshake would fail.
- A dial starts about every 150 ms, even while earlier ones hang, so that recovery from a partition does not wait for
  their timeouts.
- Pings travel on this link and pongs on the reverse link. No pong for `SUSPECT_NS` starts a new dial. A write that
  blocks for `STUCK_NS` aborts the connection.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from cluster.errors import ProtocolViolation
from cluster.http.problems import refusal_of
from cluster.identity.principal import authorization
from cluster.identity.tls import expecting
from cluster.net.interfaces import BROKEN, GOING_AWAY, NORMAL, Channel, ChannelClosed, Client, DialFailed, DialRefused
from cluster.protocols import Clock, Rng
from cluster.runtime.clock import Wakeup
from cluster.runtime.majority_clock import MajorityClock
from cluster.telemetry.trace import Tracer
from raft.core.timeouts import GracePeriod
from raft.messages import Append, Message, SnapshotChunk
from raft.transport.framing import (
    BATCH_BYTES,
    DUPLICATE_STORE,
    FRAME_BYTES_MAX,
    HELLO_HEADER,
    LINK_PATH,
    OTHER_RULES_HINT,
    PROTOCOL_VERSION,
    PROTOCOL_VERSION_DIFFERS,
    STOPPING,
    Call,
    Consensus,
    Failure,
    Hello,
    Identity,
    LinkReports,
    Ping,
    Pong,
    Request,
    Welcome,
    decode_welcome,
    encode_frame,
    encode_hello,
    encode_item,
)
from raft.transport.tracing import WireTrace

CLOSE_S = 0.2

CONSENSUS_MESSAGES_MAX = 1024
CONSENSUS_BYTES_MAX = 32 << 20
CALLS_MAX = 2048
CALLS_BYTES_MAX = 32 << 20
RELAYED_MAX = 2048
RELAYED_BYTES_MAX = 32 << 20
CONTROL_MAX = 64

PING_NS_DEFAULT = 250_000_000
SUSPECT_NS = 1_000_000_000
SUSPECT_PINGS = 2.5
"""A link is suspect after `SUSPECT_NS` without a pong, or after this many ping intervals if that is longer."""
UNRESPONSIVE_NS = 3_000_000_000
STUCK_NS = 2_000_000_000
ATTEMPTS_MAX = 16
ATTEMPT_DEADLINE_S = 10.0
OVERLAP_NS = 100_000_000
"""A dial in progress gets this long before the next begins. More handshakes would only slow a busy replica down."""
PINGS_TIMED_MAX = 64
"""Number of recent pings whose send times are kept to measure the round trip."""
DELAY_FIRST_MS, DELAY_MAX_MS, DELAY_REFUSED_MS = 25, 150, 500
CALL_BATCH_BYTES = 256 << 10
CALLS_WAIT_BYTES = 3 << 20
"""Calls wait for the next frame if this one is already so large that the largest call might not fit."""
DRIFT_NS = 1_000_000
"""The maximum drift between two clocks from one ping to the next."""


class LinkContext(msgspec.Struct):
    """State shared by all links of a process.

    Attributes:
        on_rejected: Called with (peer, code) when a peer rejects the handshake.
        wall_clock: Is told to the peers, and learns their wall clocks.
        client: Set while the transport is running.
        last_pong_ns: When any peer last answered a ping, or when the first link was started.
    """

    identity: Callable[[], Identity]
    token: str
    clock: Clock
    rng: Rng
    tracer: Tracer
    log: Any
    ping_ns: int
    on_rejected: Callable[[str, str], None]
    wall_clock: MajorityClock | None = None
    client: Client | None = None
    last_pong_ns: int = 0

    def pong(self, ping: Ping) -> Pong:
        """Return the reply to a ping."""
        return Pong(ping.link, ping.number, self.clock.now_ns(), self.wall_clock.local_ns() if self.wall_clock else 0)


async def dial(context: LinkContext, peer: str, address: str) -> tuple[Channel, Welcome]:
    """Connect to `peer` and complete the handshake. The caller sets the timeout.

    Raises:
        DialRefused: The peer rejected the handshake; see `refusal_of`.
        ConnectionError: No connection could be established.
        ProtocolViolation: Something other than `peer` listens at the address.
    """
    assert context.client is not None, "the transport is not running"
    me = context.identity()
    hello = Hello(
        PROTOCOL_VERSION,
        me.cluster_name,
        me.cluster_id,
        me.generation,
        me.node,
        me.store_id,
        me.incarnation,
        peer,
        me.address,
    )
    headers = {HELLO_HEADER: encode_hello(hello), **authorization(context.token)}
    with expecting(peer):
        channel = await context.client.dial(
            address, LINK_PATH, headers=headers, frame_bytes_max=FRAME_BYTES_MAX, close_s=CLOSE_S
        )
    try:
        return channel, await _read_welcome(channel, peer, address)
    except BaseException:
        channel.cut()
        await channel.hang_up()
        raise


async def _read_welcome(channel: Channel, peer: str, address: str) -> Welcome:
    try:
        first = await channel.receive()
    except ChannelClosed:
        raise ProtocolViolation(f"{address} closed the link before its welcome") from None
    welcome = decode_welcome(first)
    if welcome.node != peer:
        raise ProtocolViolation(f"{address} is {welcome.node}, not {peer}")
    return welcome


def message_bytes(message: Message) -> int:
    """Estimate the size of a message from its entry or snapshot data."""
    if isinstance(message, Append) and message.entries:
        return sum([len(entry.data) for entry in message.entries])
    return len(message.data) if isinstance(message, SnapshotChunk) else 0


def call_bytes(call: Call) -> int:
    """Estimate the size of a request or response from its payload."""
    return len(call.details) if isinstance(call, Failure) else len(call.body)


def clock_offset_ns(known_ns: int | None, pong: Pong, now_ns: int) -> int:
    """Update the lower bound on how far a peer's clock is ahead. A delayed pong underestimates it, so keep the best."""
    ahead_ns = pong.at_ns - now_ns
    return ahead_ns if known_ns is None else max(ahead_ns, known_ns - DRIFT_NS)


class Outbox:
    """Bounded send queues for one peer. Each frame takes from all three, so none starves.

    Attributes:
        control: Pings, pongs and link reports. The oldest is dropped on overflow.
        consensus: Raft messages and encoded envelopes, with their sizes. Each kind has its own limits, so that relayed
            traffic cannot crowd out this replica's own. Remove them only with `next_consensus`.
        calls: Requests and responses. Remove them only with `next_call`.
    """

    __slots__ = ("_calls_bytes", "_consensus_bytes", "_relayed", "_relayed_bytes", "calls", "consensus", "control")

    def __init__(self) -> None:
        self.control: deque[Ping | Pong | LinkReports] = deque(maxlen=CONTROL_MAX)
        self.consensus: deque[tuple[Message | bytes, int]] = deque()
        self._consensus_bytes = self._relayed = self._relayed_bytes = 0
        self.calls: deque[Call] = deque()
        self._calls_bytes = 0

    def __bool__(self) -> bool:
        return bool(self.consensus or self.control or self.calls)

    def put_consensus(self, message: Message) -> bool:
        """Queue a Raft message; return False if the queue is full."""
        size = message_bytes(message)
        queued = len(self.consensus) - self._relayed
        if queued >= CONSENSUS_MESSAGES_MAX or self._consensus_bytes + size > CONSENSUS_BYTES_MAX:
            return False
        self.consensus.append((message, size))
        self._consensus_bytes += size
        return True

    def put_relayed(self, envelope: bytes) -> bool:
        """Queue an encoded envelope; return False if too many are queued."""
        if self._relayed >= RELAYED_MAX or self._relayed_bytes + len(envelope) > RELAYED_BYTES_MAX:
            return False
        self.consensus.append((envelope, len(envelope)))
        self._relayed += 1
        self._relayed_bytes += len(envelope)
        return True

    def put_call(self, call: Call) -> bool:
        """Queue a request or response; return False if the queue is full."""
        size = call_bytes(call)
        if len(self.calls) >= CALLS_MAX or self._calls_bytes + size > CALLS_BYTES_MAX:
            return False
        self.calls.append(call)
        self._calls_bytes += size
        return True

    def next_consensus(self) -> Message | bytes:
        """Pop the next Raft message or envelope. The queue must not be empty."""
        message, size = self.consensus.popleft()
        if isinstance(message, bytes):
            self._relayed -= 1
            self._relayed_bytes -= size
        else:
            self._consensus_bytes -= size
        return message

    def next_call(self) -> Call:
        """Pop the next request or response. The queue must not be empty."""
        call = self.calls.popleft()
        self._calls_bytes -= call_bytes(call)
        return call

    def cancel_request(self, request_id: int) -> bool:
        """Remove a queued request; return False if it has already been sent."""
        for call in self.calls:
            if isinstance(call, Request) and call.id == request_id:
                self.calls.remove(call)
                self._calls_bytes -= call_bytes(call)
                return True
        return False

    def clear_on_disconnect(self) -> list[Message]:
        """Discard everything but calls after a disconnect, and return the Raft messages."""
        dropped = [message for message, _ in self.consensus if not isinstance(message, bytes)]
        self.control.clear()
        self.consensus.clear()
        self._consensus_bytes = self._relayed = self._relayed_bytes = 0
        return dropped


class LinkSession:
    """One established outgoing WebSocket."""

    __slots__ = ("ahead_ns", "channel", "last_pong_ns", "number", "opened_ns", "tasks", "welcome", "writing_since_ns")

    def __init__(self, channel: Channel, number: int, welcome: Welcome, now_ns: int) -> None:
        self.channel = channel
        self.number = number
        self.welcome = welcome
        self.opened_ns = now_ns
        self.last_pong_ns = now_ns
        self.ahead_ns: int | None = None
        """A lower bound on how far the peer's clock is ahead of ours; None until the first pong."""
        self.writing_since_ns = 0
        self.tasks: list[asyncio.Task[None]] = []


class PeerLink:
    """The outbound link to one peer, with its send queues and reconnect loop.

    Args:
        peer: The replica ID.
        address: The ``host:port`` of the peer's link port.
        on_lost: Called with (this link, reason) when responses to sent requests can no longer be expected.
        on_absent: Called whenever a dial finds no process listening on the peer's port.

    Attributes:
        absent: The link is down, and the last dial found no process listening.
    """

    def __init__(
        self,
        context: LinkContext,
        peer: str,
        address: str,
        *,
        on_lost: Callable[[PeerLink, str], None],
        on_absent: Callable[[str], None],
    ) -> None:
        self.peer = peer
        self.address = address
        self.outbox = Outbox()
        self.trace = WireTrace(context.tracer, peer)
        self.session: LinkSession | None = None
        self.sent_bytes = 0
        self.rtt_ns = 0
        self.down_reason = "not dialed yet"
        self.absent = False
        self._context = context
        self._suspect_ns = max(SUSPECT_NS, int(SUSPECT_PINGS * context.ping_ns))
        self._on_lost = on_lost
        self._on_absent = on_absent
        self._log = context.log.bind(peer=peer, address=address)
        self._attempts: list[asyncio.Task[None]] = []
        self._attempt_began_ns = 0
        self._failures = 0
        self._rejection_code = ""
        self._sessions = 0
        self._pings = 0
        self._pings_sent_ns: deque[int] = deque(maxlen=PINGS_TIMED_MAX)
        self._ping_due_ns = 0
        self._unresponsive_reported = False
        self._check_due_ns = 0
        self._grace = GracePeriod()
        self._changed = Wakeup()
        self._writer_wakeup: asyncio.Future[None] | None = None
        self._up_waiters: set[asyncio.Future[None]] = set()
        self._group: asyncio.TaskGroup | None = None

    # ---- public interface ----

    @property
    def connected(self) -> bool:
        """Whether a connection is open."""
        return self.session is not None

    def send(self, message: Message) -> None:
        """Queue a Raft message. Drop it if the link is down, since it would be stale after a reconnect."""
        if self.session is None:
            self.trace.drop(message, "down")
        elif self.outbox.put_consensus(message):
            self._wake_writer()
        else:
            self.trace.drop(message, "full")

    def send_call(self, call: Call) -> bool:
        """Queue a request or response; return False if the queue is full."""
        accepted = self.outbox.put_call(call)
        self._wake_writer()
        return accepted

    def cancel_request(self, request_id: int) -> bool:
        """Remove a queued request; return False if it has already been sent."""
        return self.outbox.cancel_request(request_id)

    def send_relayed(self, envelope: bytes) -> bool:
        """Queue an encoded envelope on the open connection; return False if the queue is full."""
        accepted = self.outbox.put_relayed(envelope)
        self._wake_writer()
        return accepted

    def send_control(self, item: Pong | LinkReports) -> None:
        """Queue a pong or reports. It shares a frame with anything else sent in this event loop iteration."""
        if self.session is not None:
            self.outbox.control.append(item)
            asyncio.get_running_loop().call_soon(self._wake_writer)

    def on_pong(self, pong: Pong) -> bool:
        """Record a pong, which proves the link alive. Return False if it belongs to an earlier connection."""
        session = self.session
        if session is not None and session.number == pong.link:
            session.last_pong_ns = self._context.last_pong_ns = self._context.clock.now_ns()
            if pong.at_ns:
                session.ahead_ns = clock_offset_ns(session.ahead_ns, pong, session.last_pong_ns)
            self._unresponsive_reported = False
            if 0 <= (later_pings := self._pings - pong.number) < len(self._pings_sent_ns):
                self.rtt_ns = session.last_pong_ns - self._pings_sent_ns[-1 - later_pings]
                if self._context.wall_clock is not None:
                    self._context.wall_clock.observe(self.peer, pong.wall_ns, self.rtt_ns)
            while self._attempts:  # the connection was only slow, and replacing it would lose the messages in flight
                self._attempts.pop().cancel()
            return True
        return False

    def peer_clock_ns(self, after_s: float) -> int:
        """Estimate the peer's clock `after_s` seconds from now; 0 if unknown.

        The estimate is early by a pong's travel time, which is also what a response needs to get back.
        """
        if self.session is None or self.session.ahead_ns is None:
            return 0
        return max(1, self._context.clock.now_ns() + self.session.ahead_ns + int(after_s * 1e9))

    def set_address(self, address: str) -> None:
        """Use a new address from the next dial on."""
        if address != self.address:
            self.address = address
            self._log = self._log.bind(address=address)

    async def wait_up(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the link to come up, and return whether it did."""
        if self.session is not None:
            return True
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._up_waiters.add(waiter)
        try:
            async with asyncio.timeout(timeout_s):
                await waiter
        except TimeoutError:
            return False
        finally:
            self._up_waiters.discard(waiter)
        return True

    async def run(self) -> None:
        """Keep the link connected until cancelled."""
        try:
            async with asyncio.TaskGroup() as self._group:
                while True:
                    delay_s = self._check()
                    self._check_due_ns = self._context.clock.now_ns() + int(delay_s * 1e9)
                    await self._changed.wait(delay_s)
        finally:
            if (session := self.session) is not None:
                self.session = None
                await session.channel.hang_up()

    # ---- health checks ----

    def _check(self) -> float:
        """Check the link, dialing or pinging as needed. Return the seconds until the next check."""
        session, now_ns = self.session, self._context.clock.now_ns()
        if session is None:
            self._start_attempt()
            return self._delay_s()
        # A late check shows that this process has stalled. New handshakes could outlast Raft's own grace period.
        if now_ns - self._check_due_ns > self._suspect_ns // 2:
            self._grace.grant(now_ns, self._suspect_ns, answered_ns=session.last_pong_ns)
        is_excused = now_ns < self._grace.until_ns
        if not is_excused and session.writing_since_ns and now_ns - session.writing_since_ns > STUCK_NS:
            self._on_session_lost(session, "stuck")
            return 0.0
        silence_ns = 0 if is_excused else now_ns - session.last_pong_ns
        if silence_ns > UNRESPONSIVE_NS and not self._unresponsive_reported:
            self._unresponsive_reported = True
            self._on_lost(self, "no pong for 3 s")
        # A new connection without any pong has just completed a handshake, so the reverse link is the likely culprit.
        suspect = silence_ns > (self._suspect_ns if session.last_pong_ns > session.opened_ns else UNRESPONSIVE_NS)
        if suspect:
            self._start_attempt()
        if self._ping_due_ns <= now_ns:
            self._ping(session, now_ns)
            self._wake_writer()
        if suspect:
            return self._delay_s()
        return (self._ping_due_ns - now_ns) / 1e9

    def _ping(self, session: LinkSession, now_ns: int) -> None:
        self._pings += 1
        self._pings_sent_ns.append(now_ns)
        self._ping_due_ns = now_ns + self._context.ping_ns
        self.outbox.control.append(Ping(session.number, self._pings))

    def _delay_s(self) -> float:
        """Return the jittered delay before the next dial: at most 190 ms, or 625 ms after a rejected handshake."""
        base_ms = min(DELAY_MAX_MS, DELAY_FIRST_MS << min(self._failures, 8))
        if self._rejection_code and self._rejection_code != DUPLICATE_STORE:
            base_ms = DELAY_REFUSED_MS
        return base_ms * (75 + self._context.rng.below(51)) / 100_000

    # ---- dialing ----

    def _start_attempt(self) -> None:
        assert self._group is not None, "dialing before run()"
        now_ns = self._context.clock.now_ns()
        if self._attempts and not self._attempts[-1].done() and now_ns - self._attempt_began_ns < OVERLAP_NS:
            return
        self._attempt_began_ns = now_ns
        self._attempts = [attempt for attempt in self._attempts if not attempt.done()]
        while len(self._attempts) >= ATTEMPTS_MAX:
            self._attempts.pop(1).cancel()  # the oldest runs until its deadline, in case the network is slow
        self._attempts.append(self._group.create_task(self._attempt()))
        if self._failures < 8:
            self._failures += 1  # an attempt that hangs counts as failed until it succeeds

    async def _attempt(self) -> None:
        began_ns = self._context.clock.now_ns()
        try:
            async with asyncio.timeout(ATTEMPT_DEADLINE_S):
                channel, welcome = await dial(self._context, self.peer, self.address)
        except DialRefused as error:
            self._on_rejected(error)
        except TimeoutError:
            self._on_dial_failed("timeout")
        except ConnectionError as error:
            absent = isinstance(error, DialFailed) and error.connection_refused
            self._on_dial_failed(str(error), absent=absent)
        except ProtocolViolation as error:
            self._on_dial_failed(str(error))
        else:
            if self._context.wall_clock is not None:
                self._context.wall_clock.observe(self.peer, welcome.wall_ns, self._context.clock.now_ns() - began_ns)
            self._adopt(channel, welcome)

    def _adopt(self, channel: Channel, welcome: Welcome) -> None:
        """Replace the current connection with a new one, keeping the queued items."""
        assert self._group is not None, "adopting before run()"
        old, self._sessions = self.session, self._sessions + 1
        session = LinkSession(channel, self._sessions, welcome, self._context.clock.now_ns())
        self.session = session
        self._failures, self._rejection_code, self.down_reason, self.absent = 0, "", "", False
        self._ping_due_ns = 0
        if old is not None:
            self._retire(old)
            if old.welcome.incarnation != welcome.incarnation:
                self._on_lost(self, "the peer restarted")
        current = asyncio.current_task()
        for attempt in self._attempts:
            if attempt is not current:
                attempt.cancel()
        self._attempts = []
        session.tasks = [
            self._group.create_task(self._write(session)),
            self._group.create_task(self._watch(session)),
        ]
        self.trace.connection("opened", "replaced" if old is not None else "")
        self._log.info("link up", replaced=old is not None)
        for waiter in self._up_waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._changed.set()

    def _on_rejected(self, error: DialRefused) -> None:
        code, _, _ = refusal_of(error)
        if code not in (self._rejection_code, STOPPING):
            hint = f"the log of {self.peer} has the reason and a hint"
            if code == PROTOCOL_VERSION_DIFFERS:  # an older peer's hint may be of no use
                hint = OTHER_RULES_HINT
            self._log.error("link refused by the peer", code=code, status=error.status, hint=hint)
        self._rejection_code = code
        self._on_dial_failed(code)
        self._context.on_rejected(self.peer, code)

    def _on_dial_failed(self, reason: str, *, absent: bool = False) -> None:
        self.trace.connection_refused(reason, self._context.clock.now_ns())
        if self.session is None:
            if reason != self.down_reason:
                self._log.warning("no link", why=reason)
            self.down_reason, self.absent = reason, absent
            if absent:
                self._on_absent(self.peer)

    # ---- established connection ----

    async def _write(self, session: LinkSession) -> None:
        """Write queued items as frames. Items queued in one event loop iteration share a frame."""
        loop, clock, outbox = asyncio.get_running_loop(), self._context.clock, self.outbox
        try:
            while self.session is session:
                if not outbox:
                    self._writer_wakeup = waiter = loop.create_future()
                    await waiter
                    continue
                session.writing_since_ns = now_ns = clock.now_ns()
                frame = self._next_frame(session, now_ns)
                self.sent_bytes += len(frame)
                await session.channel.send_bytes(frame)
                session.writing_since_ns = 0
        except ConnectionError as error:
            self._on_session_lost(session, error.reason if isinstance(error, ChannelClosed) else str(error))

    def _next_frame(self, session: LinkSession, now_ns: int) -> bytes:
        """Build a frame from the queues, control items first. Include a ping if one is almost due."""
        outbox, trace = self.outbox, self.trace
        if self._ping_due_ns - now_ns <= self._context.ping_ns // 4:
            self._ping(session, now_ns)
        items: list[bytes] = []
        size = 0
        while outbox.control:
            items.append(encode_item(outbox.control.popleft()))
        while outbox.consensus and size < BATCH_BYTES:
            message = outbox.next_consensus()
            if isinstance(message, bytes):
                items.append(message)
                size += len(message)
                continue
            counter = trace.number(message)
            data = encode_item(Consensus(counter, message))
            if counter:
                trace.sent(message, counter, len(data))
            items.append(data)
            size += len(data)
        calls = 0
        while outbox.calls and calls < CALL_BATCH_BYTES and size < CALLS_WAIT_BYTES:
            call = outbox.next_call()
            data = encode_item(call)
            trace.sent_call(call, len(data))
            items.append(data)
            calls += len(data)
        lc, hlc = self._context.tracer.clocks()
        return encode_frame(lc, hlc, items)

    async def _watch(self, session: LinkSession) -> None:
        """Wait for the connection to close. The peer never sends data on it."""
        try:
            await session.channel.receive()
            reason = "protocol-violation"
        except ProtocolViolation:
            reason = "protocol-violation"
        except ChannelClosed as error:
            reason = _close_reason(error)
        self._on_session_lost(session, reason)

    def _on_session_lost(self, session: LinkSession, reason: str) -> None:
        if self.session is not session:
            return
        self.session = None
        self.down_reason = reason
        self._failures = 0
        self._retire(session)
        for message in self.outbox.clear_on_disconnect():
            self.trace.drop(message, "reset")
        self.trace.connection("closed" if reason == "closed" else "reset", reason)
        self._log.warning("link down", why=reason)
        self._on_lost(self, reason)
        self._changed.set()

    def _retire(self, session: LinkSession) -> None:
        current = asyncio.current_task()
        for task in session.tasks:
            if task is not current:
                task.cancel()
        session.tasks.clear()  # a cancelled task keeps its frames, which refer to the session
        self._hang_up(session.channel)

    def _hang_up(self, channel: Channel) -> None:
        assert self._group is not None, "hanging up before run()"
        channel.cut()
        self._group.create_task(channel.hang_up())

    def _wake_writer(self) -> None:
        waiter = self._writer_wakeup
        if waiter is not None and not waiter.done():
            waiter.set_result(None)


def _close_reason(error: ChannelClosed) -> str:
    """Describe why a channel closed; "closed" for a normal or unexplained closure."""
    if error.code in (NORMAL, GOING_AWAY):
        return "closed"
    if error.code == BROKEN:
        return error.reason or "closed"
    return f"closed by the peer ({error.reason or error.code})"
