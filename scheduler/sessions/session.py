"""The replica's side of one agent session: read the agent's messages, and pass each to the part that handles it.

One task reads the agent's messages. It starts further tasks as needed, to answer a request for a secret, for
example. The replica's `Fanout` sends desired state through `stream`, after a read barrier. Anything that cannot
be confirmed gets no response. The agent resends it, and switches to another replica well before its lease ends.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from cluster.constant_functions import always_empty
from cluster.errors import Revoked, SkerryError
from cluster.telemetry.log import Logger
from scheduler.leases.renewals import NodeRenewer
from scheduler.model.agent_protocol import (
    AgentHello,
    Desired,
    DigestRequest,
    ExecReply,
    Goodbye,
    Heartbeat,
    LogPosition,
    LogsReply,
    PinnedRequest,
    ProbeReply,
    SessionMessage,
    Status,
    ValuesReply,
    ValuesRequest,
)
from scheduler.model.commands import ReportVolumes, SetNodeImages
from scheduler.model.networking.catalog_stream import CatalogSubscription
from scheduler.replication.proposals import Proposer
from scheduler.sessions import timeouts
from scheduler.sessions.connection import BadFrame, PendingRequests, SessionConnection, SessionLost
from scheduler.sessions.desired_state import DesiredStateTracker
from scheduler.sessions.heartbeats import HeartbeatConfirmer
from scheduler.sessions.reports import ReportBatcher
from scheduler.sessions.secrets import ValueService
from scheduler.sessions.statuses import StatusCommitter
from scheduler.sessions.stream import DesiredStream
from scheduler.sessions.tasks import SessionTasks
from scheduler.sessions.volumes import InventoryTracker
from scheduler.state import ClusterState
from scheduler.state.apply.merge import is_past_merge
from scheduler.state.catalog.feed import CatalogFeed

IMAGES_INTERVAL_S = 5.0
VALUE_REQUESTS_MAX = 96


class AgentSession:
    """An accepted agent session.

    Args:
        connection: The connection, whose hello has been read.
        hello: The agent's first message.
        generation: The cluster generation. With the log index, it orders `Desired` messages.
        wall_ms: Unix milliseconds, for display only.
        joined_addresses: Returns the addresses of the replicas that joined after bootstrap.
        fallback_of: See `Redirector.fallback_of`.
        values: Answers requests for secrets and config maps.
        reports: Commits the status reports of all sessions of this replica.
        mark_dirty: Asks the `Fanout` to call `stream.push` if necessary.
        subscribe: Replaces the topics for whose changes the `CatalogPublisher` pushes the catalog at once.
        check_credentials: Raises Revoked once the node's certificate is revoked.
        for_agent: Adapts desired state before it is sent.
        is_member: Returns whether an origin of provisional work is still a member of the cluster.
        position, is_halted: See `RevertGuard`.
        absent: Returns the nodes that get no new allocations. See `NodePresence`.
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
        fallback_of: Callable[[str], tuple[str, str] | None] = lambda _: None,
        values: ValueService,
        reports: ReportBatcher,
        mark_dirty: Callable[[], None],
        catalog: CatalogFeed,
        subscribe: Callable[[Iterable[str]], None],
        check_credentials: Callable[[], None] = lambda: None,
        for_agent: Callable[[Desired], Desired] = lambda desired: desired,
        is_member: Callable[[str], bool] = lambda _: True,
        position: Callable[[], LogPosition | None] = lambda: None,
        is_halted: Callable[[], bool] = lambda: False,
        absent: Callable[[], Sequence[str]] = always_empty,
    ) -> None:
        self.node = hello.node
        self.hello = hello
        self.node_usage: tuple[int, int] = (0, 0)
        self.progress: dict[str, str] = {}
        self.last_heartbeat: Heartbeat | None = None
        self.opened_s = self.heard_s = asyncio.get_running_loop().time()
        self._images: tuple[str, ...] = ()
        tasks = self._tasks = SessionTasks(ignored=SessionLost)
        self._received_s = self.opened_s
        self._idle: asyncio.Timeout | None = None
        """While messages are read, a timeout that `close_if_idle` can make expire."""
        self._connection = connection
        self._state = state
        self._proposer = proposer
        self._log = log
        self._check_credentials = check_credentials
        self._is_member = is_member
        # No part may refer to the session, which must not be in a cycle; see `cluster.runtime.collector`.
        is_current = partial(_is_current, state, hello)
        desired = DesiredStateTracker(state, hello.node, generation, absent)
        self._statuses = StatusCommitter(
            connection=connection,
            tasks=tasks,
            hello=hello,
            state=state,
            proposer=proposer,
            log=log,
            wall_ms=wall_ms,
            wait_applied=wait_applied,
            reports=reports,
            desired=desired,
            mark_dirty=mark_dirty,
        )
        take_acknowledgement = self._statuses.take_acknowledgement
        self.stream = DesiredStream(
            connection=connection,
            tasks=tasks,
            hello=hello,
            generation=generation,
            desired=desired,
            catalog=catalog,
            is_current=is_current,
            take_acknowledgement=take_acknowledgement,
            mark_dirty=mark_dirty,
            subscribe=subscribe,
            for_agent=for_agent,
            position=position,
            is_halted=is_halted,
        )
        self.requests = PendingRequests(connection, hello.node)
        self._confirmer = HeartbeatConfirmer(
            connection, tasks, hello, renewals, joined_addresses, take_acknowledgement, position, fallback_of
        )
        self._values = ValueResponder(connection, tasks, hello.node, values, proposer, wait_applied, is_current)
        self._inventory = InventoryTracker(
            state,
            hello.node,
            lambda entries: proposer.propose(
                ReportVolumes(hello.node, hello.incarnation, entries, wall_ms()), timeout_s=timeouts.PROPOSE_S
            ),
        )

    async def serve(self) -> str:
        """Run the session until it ends and return the reason."""
        try:
            return await self._tasks.run(self._read)
        finally:
            self.requests.fail_all()

    def close_if_idle(self, since_s: float) -> None:
        """End the session unless a frame has arrived since this event loop time."""
        if self._received_s < since_s and self._idle is not None and self._idle.when() is None:
            self._idle.reschedule(0)

    async def end(self, reason: str, address: str = "", owner: str = "") -> None:
        """Send `Goodbye` and close the connection, which makes `serve` return."""
        await self._connection.goodbye(reason, address, owner)

    async def ask_to_move(self, reason: str, address: str, owner: str) -> None:
        """Ask the agent to move to `owner`, and serve it until it has."""
        with contextlib.suppress(SessionLost):  # the connection is closed then
            await self._connection.send(Goodbye(reason, address, owner, is_optional=True))

    async def _read(self) -> str:
        """Receive messages until the session ends and return the reason."""
        self.stream.start()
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
                self._statuses.on_status(body)
            case CatalogSubscription() if self.stream.can_subscribe:
                if not self.stream.try_subscribe(body):
                    return "subscribed again before the confirmation"
            case ValuesRequest() | DigestRequest():
                self._values.on_request(body)
            case LogsReply() | ExecReply() | ProbeReply():
                self.requests.on_reply(body)
            case Goodbye():
                return f"agent left: {body.why[:200]}"
            case _:
                return f"unexpected {type(body).__name__}"
        return None

    def _on_heartbeat(self, heartbeat: Heartbeat) -> None:
        if heartbeat.usage_omitted and (last := self.last_heartbeat) is not None:
            heartbeat = replace(heartbeat, usage=last.usage, unsteady=last.unsteady, metrics=last.metrics)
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
        self._confirmer.on_heartbeat(heartbeat.number)

    async def _stop_unadopted(self) -> None:
        """Commit stop records for the node's provisional attempts that no merge will adopt any more."""
        with contextlib.suppress(SkerryError):  # the next heartbeat lists them again
            if self._unadopted():
                await self._proposer.barrier(timeout_s=timeouts.BARRIER_S)  # the origin may be a new member
                await self._statuses.stop_unknown(self._unadopted())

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
                await self._proposer.propose(SetNodeImages(self.node, self._images), timeout_s=timeouts.PROPOSE_S)
            except SkerryError:
                self._tasks.request(self._commit_images)
            await asyncio.sleep(IMAGES_INTERVAL_S)


class ValueResponder:
    """Answer one agent's requests for objects and image digests."""

    def __init__(
        self,
        connection: SessionConnection,
        tasks: SessionTasks,
        node: str,
        values: ValueService,
        proposer: Proposer,
        wait_applied: Callable[..., Awaitable[None]],
        is_current: Callable[[], bool],
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._node = node
        self._values = values
        self._proposer = proposer
        self._wait_applied = wait_applied
        self._is_current = is_current
        self._requests: list[PinnedRequest] = []

    def on_request(self, request: PinnedRequest) -> None:
        """Queue a request. If too many are queued, it is dropped and the agent asks again."""
        if len(self._requests) < VALUE_REQUESTS_MAX:
            self._requests.append(request)
            self._tasks.request(self._send_values)

    async def _send_values(self) -> None:
        """Answer the queued requests. One read barrier covers all that arrived before it."""
        batch, self._requests = self._requests, []
        with contextlib.suppress(SkerryError):  # the agent asks again
            await self._proposer.barrier(timeout_s=timeouts.BARRIER_S)
            for request in batch:
                if self._is_current() and (pin := self._values.pin_command(self._node, request)):
                    applied = await self._proposer.propose(pin, timeout_s=timeouts.PROPOSE_S)
                    await self._wait_applied(applied.index, timeout_s=timeouts.PROPOSE_S)
                if self._is_current():
                    await self._connection.send(self._values.answer(self._node, request))
                else:
                    await self._connection.send(ValuesReply(request.id, error="the node must register again"))


def _is_current(state: ClusterState, hello: AgentHello) -> bool:
    """Return whether an agent is still its node's registered incarnation and the node is not lost."""
    known = state.registration(hello.node)
    return known is not None and known.incarnation == hello.incarnation and not known.lost_index
