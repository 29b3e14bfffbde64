"""The replica's side of one agent session: its WebSocket, and what each message from the agent sets off.

One task reads the agent's messages. It starts further tasks as needed, to answer a request for a secret, for
example. Desired state is sent by the replica's `Fanout`, which calls `push` after a read barrier. Anything that cannot
be confirmed gets no response. The agent resends it, and switches to another replica after a third of its lease.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain

from msgspec.structs import replace

from cluster.errors import ProtocolViolation, Revoked, SkerryError
from cluster.net.interfaces import Channel, ChannelClosed
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.telemetry.log import Logger
from raft.errors import Overloaded
from scheduler.errors import NodeUnreachable
from scheduler.leases.renewals import GRANTED, REREGISTER_CODES, Grant, NodeRenewer, Renewal, RenewalResult
from scheduler.model.agent_protocol import (
    AgentHello,
    AgentReply,
    AgentRequest,
    Desired,
    DigestRequest,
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
    SessionMessage,
    SessionRefused,
    Status,
    StatusCommitted,
    ValuesReply,
    ValuesRequest,
    decode_frame,
    encode_frame,
)
from scheduler.model.commands import (
    AllocationStatus,
    ReportMigration,
    ReportStatus,
    ReportVolumes,
    SetNodeImages,
    StopUnknown,
)
from scheduler.model.networking.catalog_stream import EVERYTHING, CatalogPage, CatalogSubscription
from scheduler.model.shares import is_within_share, namespace_of
from scheduler.protocols import Trace
from scheduler.replication.proposals import Proposer
from scheduler.sessions.desired_state import DesiredStateTracker, split_frames
from scheduler.sessions.reports import REPORTS_MAX, ReportBatcher
from scheduler.sessions.secrets import ValueService
from scheduler.sessions.tasks import SessionTasks
from scheduler.sessions.volumes import InventoryTracker
from scheduler.state import ClusterState
from scheduler.state.apply.merge import is_past_merge
from scheduler.state.apply.nodes.status_reports import STOP_RECORDS_MAX, bounded
from scheduler.state.catalog import CatalogFeed, Cursor
from scheduler.state.results import StatusResult

SEND_S = 5.0
"""The session is closed if a send blocks for this long."""
CLOSE_S = 1.0

BARRIER_S = 2.0
IMAGES_INTERVAL_S = 5.0
PROPOSE_S = 5.0
RENEW_RETRY_S = 1.0
RENEWALS_MAX = 16
"""Maximum number of concurrent lease renewals per session."""
STATUSES_MAX = 16
STATUS_RETRY_S = 2.0
VALUE_REQUESTS_MAX = 96
REQUESTS_MAX = 128
"""Maximum number of concurrent requests of each kind per session."""
Page = CatalogPage | Desired
"""A part of the ordered stream that tells an agent what to run."""
_REPLY_TO: dict[type, type[AgentReply]] = {LogsRequest: LogsReply, ExecRequest: ExecReply, ProbeRequest: ProbeReply}


class SessionLost(Exception):
    """The WebSocket is closed or stalled."""


class BadFrame(Exception):
    """The agent sent a malformed frame."""


class SessionConnection:
    """Send, receive and trace the frames of one agent's WebSocket.

    Heartbeats outside the trace sample carry no message ID. Neither they nor their confirmations are traced.

    Args:
        channel: The accepted WebSocket.
        trace: This process's tracer.
        peer: The node ID, once known.
    """

    def __init__(self, channel: Channel, trace: Trace, peer: str = "?") -> None:
        self.peer = peer
        self._channel = channel
        self._trace = trace
        self._traced_heartbeat = 0

    def try_send(self, body: SessionMessage) -> bool:
        """Send one message if that is possible without waiting, and return whether it was sent."""
        message, data = self._encode(body)
        if not self._channel.try_send(data):
            return False
        self._trace_send(message, body, data)
        return True

    async def send(self, body: SessionMessage) -> None:
        """Send one message; raises SessionLost."""
        message, data = self._encode(body)
        self._trace_send(message, body, data)
        try:
            if not self._channel.try_send(data):
                async with asyncio.timeout(SEND_S):
                    await self._channel.send_bytes(data)
        except (TimeoutError, ConnectionError) as error:
            await self.close("send-failed")
            raise SessionLost(f"{self.peer} is not accepting data: {error!r}") from None

    async def receive(self) -> SessionMessage | None:
        """Return the next message, or None if the agent closed the connection. Raises BadFrame."""
        try:
            data = await self._channel.receive()
        except ChannelClosed:
            return None
        except ProtocolViolation as error:
            raise BadFrame(error.message) from None
        try:
            frame = decode_frame(data)
        except DECODE_ERRORS as error:
            raise BadFrame(str(error)) from None
        self._trace.observe(frame.lc, frame.hlc)
        if frame.m:
            if isinstance(frame.body, Heartbeat):
                self._traced_heartbeat = frame.body.number
            self.peer = getattr(frame.body, "node", self.peer)
            self._trace.emit("recv", m=frame.m, fr=self.peer, type=type(frame.body).__name__, bytes=len(data))
        return frame.body

    async def reject(self, code: str, message: str, hint: str) -> None:
        """Send an error and close."""
        await self._send_and_close(SessionRefused(code, message, hint), code)

    async def goodbye(self, why: str, address: str = "", owner: str = "") -> None:
        """Send `Goodbye` and close."""
        await self._send_and_close(Goodbye(why, address, owner), why)

    async def close(self, why: str) -> None:
        """Close without sending a message."""
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._channel.close(why)
        except (TimeoutError, ConnectionError):
            pass

    def _encode(self, body: SessionMessage) -> tuple[str, bytes]:
        """Return the message's ID in the trace, or "" if it is not traced, and its frame."""
        message, lamport, hybrid = self._trace.stamp_send()
        is_unsampled = isinstance(body, HeartbeatConfirmed) and body.number != self._traced_heartbeat
        if is_unsampled or isinstance(body, ExecRequest):
            message = ""
        return message, encode_frame(Frame(message, lamport, hybrid, body))

    def _trace_send(self, message: str, body: SessionMessage, data: bytes) -> None:
        if message:
            self._trace.emit("send", m=message, to=self.peer, type=type(body).__name__, bytes=len(data))

    async def _send_and_close(self, body: SessionMessage, why: str) -> None:
        try:
            await self.send(body)
        except SessionLost:
            return
        await self.close(why)


class AgentSession:
    """An accepted agent session.

    Args:
        connection: The connection, whose hello has been read.
        hello: The agent's first message.
        generation: The cluster generation. With the log index, it orders `Desired` messages.
        wall_ms: Unix milliseconds, for display only.
        joined_addresses: Returns the addresses of the replicas that joined after bootstrap.
        values: Answers requests for secrets and config maps.
        reports: Commits the status reports of all sessions of this replica.
        mark_dirty: Asks the `Fanout` to call `push` if `needs_push`.
        subscribe: Replaces the topics for whose changes the `CatalogPublisher` calls `push_catalog` at once.
        check_credentials: Raises Revoked once the node's certificate is revoked.
        for_agent: Adapts desired state before it is sent.
        is_member: Returns whether an origin of provisional work is still a member of the cluster.
    """

    def __init__(
        self,
        *,
        connection: SessionConnection,
        hello: AgentHello,
        generation: int,
        state: ClusterState,
        proposer: Proposer,
        log: Logger,
        wall_ms: Callable[[], int],
        wait_applied: Callable[..., Awaitable[None]],
        renewals: NodeRenewer,
        joined_addresses: Callable[[], tuple[str, ...]],
        values: ValueService,
        reports: ReportBatcher,
        mark_dirty: Callable[[], None],
        catalog: CatalogFeed,
        subscribe: Callable[[Iterable[str]], None],
        check_credentials: Callable[[], None] = lambda: None,
        for_agent: Callable[[Desired], Desired] = lambda desired: desired,
        is_member: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self.node = hello.node
        self.hello = hello
        self.node_usage: tuple[int, int] = (0, 0)
        self.progress: dict[str, str] = {}
        self.last_heartbeat: Heartbeat | None = None
        self.opened_s = self.heard_s = asyncio.get_running_loop().time()
        self._images: tuple[str, ...] = ()
        self._tasks = SessionTasks(ignored=SessionLost)
        self._received_s = self.opened_s
        self._idle: asyncio.Timeout | None = None
        """While messages are read, a timeout that `close_if_idle` can make expire."""
        self._connection = connection
        self._state = state
        self._proposer = proposer
        self._log = log
        self._wall_ms = wall_ms
        self._wait_applied = wait_applied
        self._renewals = renewals
        self._joined_addresses = joined_addresses
        self._values = values
        self._value_requests: list[PinnedRequest] = []
        self._reports = reports
        self._mark_dirty = mark_dirty
        self._generation = generation
        self._catalog = catalog
        known_generation, known_index = hello.catalog or (0, 0)
        self._catalog_sent = Cursor(resume_index=known_index if known_generation == generation else 0)
        self._catalog_due = 0
        """The highest version that `push_catalog` was asked for."""
        self._subscribe = subscribe
        self._can_subscribe = hello.catalog is not None and catalog.supports_subscriptions
        self._wants_everything = not self._can_subscribe
        self._unconfirmed_subscription = 0
        self._is_behind = False
        """Whether a task is still sending pages. Nothing new is pushed until it has finished."""
        self._check_credentials = check_credentials
        self._for_agent = for_agent
        self._is_member = is_member
        self._desired = DesiredStateTracker(state, hello.node, generation)
        self._inventory = InventoryTracker(
            state,
            hello.node,
            lambda entries: proposer.propose(
                ReportVolumes(hello.node, hello.incarnation, entries, wall_ms()), timeout_s=PROPOSE_S
            ),
        )
        self._heartbeat = self._confirmed = 0
        self._addresses_sent: tuple[str, ...] = ()
        self._renewing = self._renewed = 0
        """The number of renewals in progress, and the heartbeat of the last one that was started."""
        self._statuses: deque[Status] = deque(maxlen=STATUSES_MAX)
        self._acknowledged: tuple[Status | None, int] = None, 0
        """The last committed status and its log index."""
        self._deferred: Status | None = None
        """The agent's latest status, if it has `may_defer` and is not committed yet. The agent does not resend it."""
        self._is_committing_deferred = False
        self._unsent_acknowledgement = 0
        self._requests: dict[tuple[type[AgentReply], int], tuple[str, asyncio.Future[AgentReply]]] = {}
        self._request_number = 0

    async def serve(self) -> str:
        """Run the session until it ends and return the reason."""
        try:
            return await self._tasks.run(self._read)
        finally:
            for _, future in self._requests.values():
                if not future.done():
                    future.set_exception(NodeUnreachable(f"the session of {self.node} ended", node=self.node))

    def close_if_idle(self, since_s: float) -> None:
        """End the session unless a frame has arrived since this event loop time."""
        if self._received_s < since_s and self._idle is not None and self._idle.when() is None:
            self._idle.reschedule(0)

    async def end(self, reason: str, address: str = "", owner: str = "") -> None:
        """Send `Goodbye` and close the connection, which makes `serve` return."""
        await self._connection.goodbye(reason, address, owner)

    async def request(self, request: AgentRequest, *, timeout_s: float) -> AgentReply:
        """Send a request to the agent, and return its reply of the same kind.

        Raises:
            NodeUnreachable: The agent did not respond in time, or the session ended.
            Overloaded: Too many requests of this kind are pending.
        """
        kind = _REPLY_TO[type(request)]
        namespace = "" if isinstance(request, ProbeRequest) else namespace_of(request.allocation)
        holders = [holder for (pending, _), (holder, _) in self._requests.items() if pending is kind]
        if not is_within_share(namespace, holders, REQUESTS_MAX):
            raise Overloaded(f"node {self.node} has too many pending requests", hint="retry later")
        self._request_number += 1
        number = self._request_number
        future: asyncio.Future[AgentReply] = asyncio.get_running_loop().create_future()
        self._requests[kind, number] = namespace, future
        try:
            await self._connection.send(replace(request, id=number))
            async with asyncio.timeout(timeout_s + request.wait_ms / 1000):
                return await future
        except (TimeoutError, SessionLost):
            raise NodeUnreachable(
                f"node {self.node} did not answer in time", hint="is its agent running?", node=self.node
            ) from None
        finally:
            del self._requests[kind, number]

    # --- frames -------------------------------------------------------------------------------

    async def _read(self) -> str:
        """Receive messages until the session ends and return the reason."""
        self._subscribe([EVERYTHING] if self._wants_everything else [])
        self._mark_dirty()
        try:
            return await self._receive_all()
        except TimeoutError:
            await self._connection.close("idle")
            return "idle"
        except Revoked as error:
            await self._connection.reject(error.code, error.message, error.hint)
            return error.code
        except BadFrame as error:
            self._log.warning("an agent sent a malformed frame", node=self.node, why=str(error))
            await self._connection.reject(
                "bad-frame", f"a frame cannot be read: {error}", "upgrade the replicas before the agents"
            )
            return "bad-frame"

    async def _receive_all(self) -> str:
        clock = asyncio.get_running_loop().time
        try:
            async with asyncio.timeout(None) as self._idle:
                while (body := await self._connection.receive()) is not None:
                    self._received_s = clock()
                    self._check_credentials()
                    if (ended := self._received(body)) is not None:
                        return ended
        finally:
            self._idle = None
        return "closed"

    def _received(self, body: SessionMessage) -> str | None:
        """Handle one message. Returns a reason if it ends the session."""
        match body:
            case Heartbeat():
                self._on_heartbeat(body)
            case Status():
                self._on_status(body)
            case CatalogSubscription() if self._can_subscribe:
                if self._unconfirmed_subscription:  # this limits them to one per read barrier
                    return "subscribed again before the confirmation"
                self._subscribe(body.topics)
                self._unconfirmed_subscription, self._wants_everything = body.number, EVERYTHING in body.topics
                self._mark_dirty()
            case ValuesRequest() | DigestRequest():
                if len(self._value_requests) < VALUE_REQUESTS_MAX:  # otherwise the agent asks again
                    self._value_requests.append(body)
                    self._tasks.request(self._send_values)
            case LogsReply() | ExecReply() | ProbeReply():
                _, future = self._requests.get((type(body), body.id), ("", None))
                if future is not None and not future.done():
                    future.set_result(body)
            case Goodbye():
                return f"agent left: {body.why[:200]}"
            case _:
                return f"unexpected {type(body).__name__}"
        return None

    def _on_heartbeat(self, heartbeat: Heartbeat) -> None:
        if heartbeat.usage_omitted and (last := self.last_heartbeat) is not None:
            heartbeat = replace(heartbeat, usage=last.usage, unsteady=last.unsteady, metrics=last.metrics)
        self._heartbeat = heartbeat.number
        self.last_heartbeat, self.heard_s = heartbeat, self._received_s
        self.node_usage = heartbeat.node_usage
        self.progress = heartbeat.progress
        if heartbeat.images is not None:
            self._images = heartbeat.images
            self._tasks.request(self._commit_images)
        if self._inventory.on_heartbeat(heartbeat.volumes):
            self._tasks.request(self._inventory.compare)
        if heartbeat.undecided:
            self._tasks.request(self._stop_unadopted)
        self._start_renewal()

    # --- desired set --------------------------------------------------------------------------

    def needs_push(self) -> bool:
        """Return whether the agent lacks desired state or waits for the catalog, and can be sent them now."""
        return self._can_push() and (self._desired.has_changes() or self._awaits_catalog())

    def push(self) -> None:
        """Send the changes of the desired state, after the catalog that they need.

        Call this after a read barrier, and right after refreshing the catalog.
        """
        if self._can_push():
            self._send_pages(self._changes())

    def push_catalog(self, version: int) -> bool:
        """See `Subscriber`. Deltas need no barrier: the session began with one, and all are committed."""
        if version <= self._catalog_sent.version:
            return False
        self._catalog_due = max(self._catalog_due, version)
        if self._catalog.needs_full(self._catalog_sent):
            self._mark_dirty()  # the `Fanout` brings the catalog up to date first, which may take many steps
        elif self._tasks.is_open and not self._is_behind:
            self._send_pages(self._catalog_pages(self._catalog_due))
        return True

    def _awaits_catalog(self) -> bool:
        return bool(self._unconfirmed_subscription) or self._catalog.needs_full(self._catalog_sent)

    def _lacks_rules_for(self, desired: Desired | None) -> bool:
        """Return whether the agent would start a workload with outdated network policies or subnets."""
        for assignment in desired.assignments if desired else ():
            if self._catalog_sent.version < self._catalog.urgency.version_to_start(assignment.workload.namespace):
                return True
        return False

    def _catalog_pages(self, until: int | None = None, subscription: int = 0) -> Iterator[CatalogPage]:
        if self._can_subscribe:
            return self._catalog.batches(self._generation, self._catalog_sent, until, subscription)
        return self._catalog.updates(self._generation, self._catalog_sent, until)

    def _can_push(self) -> bool:
        """If not, the session is marked dirty again when it starts, has caught up, or its node changes."""
        return self._tasks.is_open and not self._is_behind and self._is_current()

    def _changes(self) -> Iterator[Page]:
        desired = self._desired.next()
        if desired is not None and self._unsent_acknowledgement:
            desired = replace(desired, committed_status=self._take_acknowledgement())
        frames = () if desired is None else split_frames(self._for_agent(desired))
        if self._wants_everything or self._awaits_catalog() or self._lacks_rules_for(desired):
            subscription, self._unconfirmed_subscription = self._unconfirmed_subscription, 0
            yield from self._catalog_pages(subscription=subscription)
        yield from frames

    def _send_pages(self, pages: Iterator[Page]) -> None:
        """Send pages in order. From the first that is large or would have to wait, a task takes over."""
        try:
            for page in pages:
                if page.more or not self._connection.try_send(page):
                    self._is_behind = True
                    self._tasks.start(partial(self._send_remaining, chain([page], pages)))
                    return
        except Exception as error:  # the caller serves other sessions too
            self._tasks.fail(error)

    async def _send_remaining(self, pages: Iterable[Page]) -> None:
        for page in pages:
            await self._connection.send(page)
            if page.more:
                await asyncio.sleep(0)  # a send may not yield, and heartbeats must be confirmed in between
        self._is_behind = False
        self._mark_dirty()
        self.push_catalog(self._catalog_due)

    async def _send_values(self) -> None:
        """Answer requests for objects and image digests. One read barrier covers all that arrived before it."""
        batch, self._value_requests = self._value_requests, []
        with contextlib.suppress(SkerryError):  # the agent asks again
            await self._proposer.barrier(timeout_s=BARRIER_S)
            for request in batch:
                if self._is_current() and (pin := self._values.pin_command(self.node, request)):
                    applied = await self._proposer.propose(pin, timeout_s=PROPOSE_S)
                    await self._wait_applied(applied.index, timeout_s=PROPOSE_S)
                if self._is_current():
                    await self._connection.send(self._values.answer(self.node, request))
                else:
                    await self._connection.send(ValuesReply(request.id, error="the node must register again"))

    def _is_current(self) -> bool:
        """Return whether this agent is still the node's registered incarnation and the node is not lost."""
        known = self._state.registration(self.node)
        return known is not None and known.incarnation == self.hello.incarnation and not known.lost_index

    # --- leases -------------------------------------------------------------------------------

    def _start_renewal(self) -> None:
        """Renew the lease for the last heartbeat. Renewals overlap, because one may take longer than the interval."""
        if self._renewing < RENEWALS_MAX:
            self._renewing += 1
            self._renewed = self._heartbeat
            self._renew(self._heartbeat)

    def _renew(self, number: int) -> None:
        """Forward a heartbeat to the leader. This is most of an idle replica's work, so it usually needs no task."""
        renewal = Renewal(self.node, self.hello.incarnation, number)
        self._renewals.start_renewal(renewal, partial(self._on_renewed, number))

    def _on_renewed(self, number: int, result: RenewalResult) -> None:
        try:
            if self._tasks.is_open:
                self._answer_heartbeat(number, result)
        except Exception as error:  # the caller renews the leases of other sessions too
            self._tasks.fail(error)

    def _answer_heartbeat(self, number: int, result: RenewalResult) -> None:
        if isinstance(result, SkerryError):
            self._tasks.start(partial(self._retry_renewal, number))
            return
        index, grant = result
        if grant.code in REREGISTER_CODES:
            why, hint = "the node has to register again", "open a new session"
            self._tasks.start(partial(self._connection.reject, grant.code, why, hint))
            return
        if grant.code == GRANTED and number >= self._confirmed:
            confirmation = self._confirm(number, index, grant)
            if not self._connection.try_send(confirmation):
                self._tasks.start(partial(self._send_confirmation, confirmation))
                return
        self._end_renewal()

    def _confirm(self, number: int, index: int, grant: Grant) -> HeartbeatConfirmed:
        joined = self._joined_addresses()
        changed = joined if joined != self._addresses_sent else ()
        self._confirmed, self._addresses_sent = number, joined
        return HeartbeatConfirmed(
            number, index, grant.lease_ms, grant.registration, changed, grant.heartbeat_ms, self._take_acknowledgement()
        )

    async def _send_confirmation(self, confirmation: HeartbeatConfirmed) -> None:
        await self._connection.send(confirmation)
        self._end_renewal()

    async def _retry_renewal(self, number: int) -> None:
        """Retry a failed renewal until the next heartbeat arrives, which takes many seconds in a large cluster."""
        await asyncio.sleep(RENEW_RETRY_S)
        if number == self._heartbeat:
            self._renew(number)
        else:
            self._end_renewal()

    def _end_renewal(self) -> None:
        self._renewing -= 1
        if self._renewed != self._heartbeat:  # it arrived while too many renewals were in progress
            self._start_renewal()

    # --- reports --------------------------------------------------------------------------------

    def _on_status(self, status: Status) -> None:
        """Commit a status. The usual one, which reports a start, needs neither a task nor a response of its own."""
        self._deferred = status if status.may_defer else None
        is_one_command = 0 < len(status.reports) <= REPORTS_MAX and not status.unknown and not status.migrations
        if status.may_defer and is_one_command and not self._is_committing_deferred:
            self._is_committing_deferred = True
            self._reports.add(self._report_command(status.reports), partial(self._on_deferred_result, status))
        else:
            self._queue_status(status)

    def _on_deferred_result(self, status: Status, result: StatusResult | SkerryError) -> None:
        self._is_committing_deferred = False
        if status is not self._deferred:
            return  # a later status repeats its reports
        if isinstance(result, SkerryError):
            self._on_status_failed(result)
        elif result.code or result.unknown:
            self._queue_status(status)  # it gets the same result again, and acts on it
        else:
            self._deferred, self._unsent_acknowledgement = None, status.number

    def _take_acknowledgement(self) -> int:
        number, self._unsent_acknowledgement = self._unsent_acknowledgement, 0
        return number

    def _on_status_failed(self, error: SkerryError) -> None:
        self._log.warning("a status could not be committed", node=self.node, code=error.code, why=error.message)
        if self._deferred is not None:  # the agent resends any other status
            self._tasks.request(self._retry_deferred)

    async def _retry_deferred(self) -> None:
        await asyncio.sleep(STATUS_RETRY_S)
        if self._deferred is not None:
            self._queue_status(self._deferred)

    def _queue_status(self, status: Status) -> None:
        self._statuses.append(status)
        self._tasks.request(self._commit_statuses)

    async def _commit_statuses(self) -> None:
        """Commit status reports in order and acknowledge each with its applied index."""
        while self._statuses:
            status = self._statuses.popleft()
            committed, index = self._acknowledged
            try:
                if status != committed:  # the agent resends a slow status; committing each copy would add to the delay
                    index = await self._commit_status(status)
            except StaleIncarnation as error:
                await self._connection.reject("stale-incarnation", str(error), "open a new session")
                raise SessionLost(str(error)) from None
            except SkerryError as error:
                self._on_status_failed(error)
                continue
            if status is self._deferred:
                self._deferred = None
            self._acknowledged = status, index
            await self._connection.send(StatusCommitted(status.number, index))

    async def _commit_status(self, status: Status) -> int:
        await self._wait_applied(status.known_index, timeout_s=PROPOSE_S)
        index = 0
        if status.migrations:  # first, because a workload may be paused until they are committed
            command = ReportMigration(self.node, status.migrations, self._wall_ms())
            index = (await self._proposer.propose(command, timeout_s=PROPOSE_S)).index
        index = max(index, await self._commit_reports(status.reports))
        index = max(index, await self._stop_unknown(status.unknown))
        return index or await self._proposer.barrier(timeout_s=BARRIER_S)

    async def _stop_unadopted(self) -> None:
        """Commit stop records for the node's provisional attempts that no merge will adopt any more."""
        with contextlib.suppress(SkerryError):  # the next heartbeat lists them again
            if self._unadopted():
                await self._proposer.barrier(timeout_s=BARRIER_S)  # the origin may be a new member
                await self._stop_unknown(self._unadopted())

    def _unadopted(self) -> list[tuple[str, int]]:
        store, undecided = self._state.store, self.last_heartbeat.undecided if self.last_heartbeat else ()
        return [
            (allocation, epoch)
            for allocation, epoch, origin in undecided
            if is_past_merge(store, origin, epoch) or not self._is_member(origin)
        ]

    async def _commit_images(self) -> None:
        """Commit the node's cached images when they change, at a limited rate."""
        known = self._state.registration(self.node)
        if known is not None and known.images != self._images:
            try:
                await self._proposer.propose(SetNodeImages(self.node, self._images), timeout_s=PROPOSE_S)
            except SkerryError:
                self._tasks.request(self._commit_images)
            await asyncio.sleep(IMAGES_INTERVAL_S)

    async def _commit_reports(self, reports: Sequence[AllocationStatus]) -> int:
        index = 0
        for first in range(0, len(reports), REPORTS_MAX):
            result = await self._reports.commit(self._report_command(reports[first : first + REPORTS_MAX]))
            if result.code in REREGISTER_CODES:
                raise StaleIncarnation(result.message)
            index = result.index
            if result.unknown:
                await self._wait_applied(index, timeout_s=PROPOSE_S)
                await self._stop_unknown(result.unknown)
        return index

    def _report_command(self, reports: Sequence[AllocationStatus]) -> ReportStatus:
        return ReportStatus(self.node, self.hello.incarnation, tuple(map(bounded, reports)), self._wall_ms())

    async def _stop_unknown(self, pairs: Sequence[tuple[str, int]]) -> int:
        """Commit stop records for unknown workloads on the node, and resend the full desired state."""
        if not pairs:
            return 0
        assignments, stops = self._state.desired_for(self.node)
        known = {(item.allocation, item.epoch) for item in assignments}
        known.update((item.allocation, item.epoch) for item in stops)
        orphans = tuple(pair for pair in pairs if pair not in known)[:STOP_RECORDS_MAX]
        self._desired.reset()  # resend even if nothing changed
        self._mark_dirty()
        if not orphans:
            return 0
        command = StopUnknown(self.node, orphans, self._wall_ms())
        applied = await self._proposer.propose(command, timeout_s=PROPOSE_S)
        self._mark_dirty()
        return applied.index


class StaleIncarnation(SkerryError):
    """The node has registered with another sandboxer incarnation in the meantime."""

    code = "stale-incarnation"
    retryable = True
