"""Admit agents and track this replica's sessions, at most one per node.

A registration is committed only if it differs from the stored one, so reconnecting after an election writes nothing to
the log. A node's new session replaces its old one, which is probably a half-open connection.

Sessions are opened at a limited rate, so that the agents of a failed replica cannot overwhelm the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import islice
from math import ceil, inf

from msgspec.structs import replace

from cluster.errors import SkerryError, TooManyRequests
from cluster.identity.principal import Gate, Principal, Role
from cluster.net.interfaces import NotAnUpgrade, Response, UpgradeHandler, UpgradeRequest
from cluster.telemetry.log import Logger
from scheduler.leases.renewals import NodeRenewer
from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.model.agent_protocol import (
    FRAME_BYTES_MAX,
    NODE_HEALTH_PATH,
    PROTOCOL_VERSION,
    RENEWALS_PER_LEASE,
    SESSION_PATH,
    AgentHello,
    Desired,
    Heartbeat,
    SessionAccepted,
)
from scheduler.model.commands import RegisterNode
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.node_metrics import NodeMetrics
from scheduler.model.resources import vector
from scheduler.model.types import NAME_PATTERN
from scheduler.protocols import Trace
from scheduler.replication.health import ReplicaStatus
from scheduler.replication.proposals import Proposer
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.fanout import Fanout
from scheduler.sessions.reports import ReportBatcher
from scheduler.sessions.secrets import ValueService
from scheduler.sessions.session import CLOSE_S, AgentSession, BadFrame, SessionConnection, SessionLost
from scheduler.state import ClusterState
from scheduler.state.catalog import CatalogFeed
from scheduler.state.tables.nodes import DESCRIPTION_FIELDS, Registration

ADMISSION_BURST = 16
ADMISSION_WAIT_S = 1.0
"""How long an agent may wait for its turn to open a session. It is shorter than the agent's dial timeout."""
IDLE_S = 15.0
"""A session is closed after this long without a frame, or after half a lease if that is longer."""
IDLE_CHECKS = 10
"""How often all sessions are checked in that time. A timer for each would have to be moved for every frame."""
HELLO_S = 5.0
BARRIER_S = 3.0
REGISTER_S = 5.0
GOODBYE_S = 1.0
AMOUNT_MAX = 1 << 50
PROGRESS_ENTRIES_MAX = 2048

_NODE = re.compile(NAME_PATTERN)


class SessionDenied(SkerryError):
    """An agent was not admitted. The code gives the reason."""

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # per rejection, not per class


class SessionRegistry:
    """All agent sessions of this replica.

    Args:
        replica: This replica's ID.
        state: The replicated state, read-only here.
        proposer: Commits commands and runs read barriers.
        gate: Authenticates agents.
        error_response: Converts an error to an HTTP response.
        cluster: Returns (cluster ID, generation). The ID is "" before bootstrap.
        leader: Returns the current leader, if known.
        wait_applied: Waits until an index is applied locally.
        wall_ms: Unix milliseconds, for display only.
        renewals: Forwards lease renewals to the leader.
        joined_addresses: Returns the addresses of the replicas that joined after bootstrap.
        values: Answers requests for secrets and config maps.
        timing: The configured lease timing, from which agents derive their heartbeat interval.
        sessions_max: Limit on open sessions.
        admissions_per_s: Limit on new sessions per second.
        check_open: Raises SessionDenied while agents must go elsewhere.
        is_catching_up: Returns whether the state is too far behind to serve a new agent.
        for_agent, is_member: See `AgentSession`.
        catalog: The feed of `state`, if it is not an ordinary one.
        catalog_messages_per_s: See `CatalogPublisher`.
    """

    def __init__(
        self,
        *,
        replica: str,
        state: ClusterState,
        proposer: Proposer,
        trace: Trace,
        log: Logger,
        gate: Gate,
        error_response: Callable[[SkerryError], Response],
        cluster: Callable[[], tuple[str, int]],
        leader: Callable[[], str | None],
        wait_applied: Callable[..., Awaitable[None]],
        wall_ms: Callable[[], int],
        renewals: NodeRenewer,
        joined_addresses: Callable[[], tuple[str, ...]],
        values: ValueService,
        timing: LeaseTiming,
        sessions_max: int,
        admissions_per_s: int,
        network: ClusterNetwork | None = None,
        check_open: Callable[[], None] = lambda: None,
        is_catching_up: Callable[[], bool] = bool,
        for_agent: Callable[[Desired], Desired] = lambda desired: desired,
        is_member: Callable[[str], bool] = lambda _: True,
        catalog: CatalogFeed | None = None,
        catalog_messages_per_s: int = 0,
    ) -> None:
        self._network = network
        self._check_open = check_open
        self._is_catching_up = is_catching_up
        self._for_agent = for_agent
        self._is_member = is_member
        self._replica = replica
        self._state = state
        self._proposer = proposer
        self._trace = trace
        self._log = log
        self._gate = gate
        self._error_response = error_response
        self._cluster = cluster
        self._leader = leader
        self._wait_applied = wait_applied
        self._wall_ms = wall_ms
        self._renewals = renewals
        self._joined_addresses = joined_addresses
        self._values = values
        self._timing = timing
        self._sessions_max = sessions_max
        self._admission_interval_s = 1 / admissions_per_s
        self._next_admission_s = -inf
        self._by_node: dict[str, AgentSession] = {}
        self._reports = ReportBatcher(
            proposer, wall_ms, nodes=self._node_count, owners=lambda: len(state.store.shards.owners)
        )
        self._open_connections = 0
        self.catalog = catalog or CatalogFeed(state)
        self.publisher = CatalogPublisher(self.catalog, self._by_node, catalog_messages_per_s)
        self._fanout = Fanout(self._by_node, proposer, self.publisher, check_open, nodes=self._node_count)
        self._seen_index = 0
        self._stopping = False
        self._suspended = ""

    async def run(self) -> None:
        """Push desired state, commit status reports and close idle sessions until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._fanout.run(), name="fanout")
            group.create_task(self._reports.run(), name="reports")
            while True:
                idle_s = max(IDLE_S, self.lease_ms() / 2000)
                since_s = asyncio.get_running_loop().time() - idle_s
                for session in self._by_node.values():
                    session.close_if_idle(since_s)
                await asyncio.sleep(idle_s / IDLE_CHECKS)

    def _node_count(self) -> int:
        return len(self._state.store.nodes.slot_of)

    def lease_ms(self) -> int:
        """Return the longest duration that a node's lease may have now."""
        return max(self._timing.lease_ns // MS_NS, self._state.store.nodes.lease_bound_ms)

    def sockets(self) -> dict[str, UpgradeHandler]:
        """Return the WebSocket handlers for the peer listener."""
        return {SESSION_PATH: self._handle, NODE_HEALTH_PATH: self._health}

    def add_to_status(self, status: ReplicaStatus) -> ReplicaStatus:
        """Return `status` with the connected nodes, their last reported usage and their `progress`."""
        usage = {node: session.node_usage for node, session in self._by_node.items()}
        return replace(status, sessions=usage, progress=self.progress())

    def heartbeats(self, *, settled: bool = False) -> dict[str, Heartbeat]:
        """Return each node's last heartbeat if it is recent: at most a third of a lease old.

        With `settled`, leave out sessions that are younger than that. An agent has one session at a time, so two
        replicas then do not return the same node, even if one has not noticed that its session is dead.
        """
        since_s = asyncio.get_running_loop().time() - self.lease_ms() / 3000
        return {
            node: session.last_heartbeat
            for node, session in self._by_node.items()
            if session.last_heartbeat is not None
            and session.heard_s > since_s
            and not (settled and session.opened_s > since_s)
        }

    def metrics(self) -> dict[str, NodeMetrics]:
        """Return the metrics of the nodes that this replica exports."""
        return {node: beat.metrics for node, beat in self.heartbeats(settled=True).items() if beat.metrics is not None}

    def progress(self) -> dict[str, str]:
        """Return what the allocations that connected nodes are preparing are waiting for."""
        waiting = (item for session in self._by_node.values() if session.progress for item in self._progress(session))
        return dict(islice(waiting, PROGRESS_ENTRIES_MAX))

    def _progress(self, session: AgentSession) -> list[tuple[str, str]]:
        """Return a node's progress messages, except messages about allocations that are not on it."""
        store = self._state.store
        slot = store.nodes.slot_of.get(session.node)
        own = set() if slot is None else set(map(store.allocation_of, store.nodes.rows[slot]))
        return [item for item in session.progress.items() if item[0] in own]

    def by_node(self) -> Mapping[str, AgentSession]:
        """Return all sessions by node."""
        return self._by_node

    def get(self, node: str) -> AgentSession | None:
        """Return the session of `node`, if it is connected to this replica."""
        return self._by_node.get(node)

    def applied(self, index: int) -> None:
        """Mark the sessions of nodes that changed up to `index` as dirty."""
        if self._by_node:
            self._fanout.mark(self._state.changed_nodes(self._seen_index))
        self._seen_index = index
        self.publisher.applied()

    async def close(self) -> None:
        """Disconnect all agents because the replica is stopping."""
        self._stopping = True
        await self.end_all("stopping")

    async def suspend(self, why: str) -> None:
        """Disconnect all agents and admit none until `resume`."""
        self._suspended = why
        await self.end_all(why)

    async def end_all(self, why: str) -> None:
        """Disconnect all agents. They may connect again."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                await asyncio.gather(*(session.end(why) for session in self._by_node.values()))

    def resume(self) -> None:
        """Admit agents again."""
        self._suspended = ""

    # --- one connection -------------------------------------------------------------------------

    async def _health(self, request: UpgradeRequest) -> Response:
        return Response(200 if self._gate.admit(request, (Role.NODE,)).name in self._by_node else 503)

    async def _handle(self, request: UpgradeRequest) -> Response | None:
        try:
            principal = self._gate.admit(request, (Role.NODE,))
            self._check_admission()
        except SkerryError as error:
            return self._error_response(error)
        if (wait_s := self._reserve_admission()) is None:
            return self._retry_later()
        self._open_connections += 1
        try:
            if wait_s > 0:
                await asyncio.sleep(wait_s)
            channel = await request.accept(frame_bytes_max=FRAME_BYTES_MAX, close_s=CLOSE_S)
            await self._serve(SessionConnection(channel, self._trace), principal)
        except NotAnUpgrade:
            return self._error_response(
                SessionDenied("bad-hello", "not a WebSocket upgrade", "this path is only for agents")
            )
        except (ConnectionError, TimeoutError, SessionLost) as error:
            self._log.info("an agent's connection broke", why=repr(error))
            return Response(400)  # the connection is gone, so this is never sent
        finally:
            self._open_connections -= 1
        return None

    def _reserve_admission(self) -> float | None:
        """Reserve a turn to open a session. Return the seconds until then, or None if that would take too long."""
        now_s = asyncio.get_running_loop().time()
        turn_s = max(self._next_admission_s, now_s - ADMISSION_BURST * self._admission_interval_s)
        if turn_s - now_s > ADMISSION_WAIT_S:
            return None
        self._next_admission_s = turn_s + self._admission_interval_s
        return turn_s - now_s

    def _retry_later(self) -> Response:
        """Refuse an agent, which then waits for a random part of a heartbeat interval."""
        error = TooManyRequests(f"replica {self._replica} is admitting other agents", hint="retry later")
        interval_s = ceil(self.lease_ms() / RENEWALS_PER_LEASE / 1000)
        return replace(self._error_response(error), headers={"Retry-After": str(interval_s)})

    def _check_admission(self) -> None:
        """Raise SessionDenied if this replica is suspended, catching up, stopping or over its session limit."""
        if self._suspended:
            raise SessionDenied(
                "state-diverged", f"replica {self._replica}: {self._suspended}", "connect to another replica"
            )
        if self._is_catching_up():
            raise SessionDenied("overloaded", f"replica {self._replica} is catching up", "connect to another replica")
        if self._stopping or self._open_connections > self._sessions_max:
            raise SessionDenied(
                "overloaded", f"replica {self._replica} accepts no more agents", "connect to another replica"
            )

    async def _serve(self, connection: SessionConnection, principal: Principal) -> None:
        try:
            hello = await self._hello(connection)
            check_identity(principal, hello)
            self._check_open()
            await self._register(hello, principal)
            self._check_open()
            self._check_admission()
        except SkerryError as error:
            self._log.warning("an agent was not admitted", node=connection.peer, code=error.code, why=error.message)
            await connection.reject(error.code, error.message, error.hint)
            return
        cluster_id, generation = self._cluster()

        def subscribe(topics: Iterable[str]) -> None:
            # A replaced session may still read a frame. Naming `session` here would create a reference cycle.
            current = self._by_node.get(hello.node)
            if current is not None and current.hello is hello:
                self.publisher.subscribe(hello.node, topics)

        session = AgentSession(
            connection=connection,
            hello=hello,
            generation=generation,
            state=self._state,
            proposer=self._proposer,
            log=self._log,
            wall_ms=self._wall_ms,
            wait_applied=self._wait_applied,
            renewals=self._renewals,
            joined_addresses=self._joined_addresses,
            values=self._values,
            reports=self._reports,
            mark_dirty=lambda: self._fanout.mark([hello.node]),
            catalog=self.catalog,
            subscribe=subscribe,
            for_agent=self._for_agent,
            is_member=self._is_member,
            check_credentials=lambda: self._gate.check_revocation(principal),
        )
        previous = self._by_node.get(hello.node)
        self._by_node[hello.node] = session
        why = "broken"
        try:
            if previous is not None:
                await previous.end("replaced")
            lease_ms = self.lease_ms()
            heartbeat_ms = self._timing.heartbeat_ms(lease_ms * MS_NS)
            await connection.send(
                SessionAccepted(
                    cluster_id,
                    self._replica,
                    self._leader(),
                    lease_ms,
                    heartbeat_ms,
                    supports_deferral=True,
                    supports_subscriptions=self.catalog.supports_subscriptions,
                )
            )
            self._trace.emit("conn", peer=hello.node, what="opened", why="session")
            self._log.info("a session started", node=hello.node, incarnation=hello.incarnation)
            why = await session.serve()
        finally:
            if self._by_node.get(hello.node) is session:
                subscribe(())
                del self._by_node[hello.node]
            self._trace.emit("conn", peer=hello.node, what="closed", why=why)
            self._log.info("a session ended", node=hello.node, why=why)

    async def _hello(self, connection: SessionConnection) -> AgentHello:
        """Receive and validate the first frame."""
        try:
            async with asyncio.timeout(HELLO_S):
                hello = await connection.receive()
        except BadFrame as error:
            raise SessionDenied(
                "bad-frame", f"the hello cannot be read: {error}", "upgrade the replicas before the agents"
            ) from None
        if hello is None:
            raise SessionLost("the agent closed the connection before its hello")
        if not isinstance(hello, AgentHello):
            raise SessionDenied("bad-frame", "a session begins with AgentHello", "this path is only for agents")
        connection.peer = hello.node
        await self._check(hello)
        return hello

    async def _check(self, hello: AgentHello) -> None:
        if hello.protocol != PROTOCOL_VERSION:
            raise SessionDenied(
                "protocol-version",
                f"the agent speaks session protocol {hello.protocol}, this replica {PROTOCOL_VERSION}",
                "upgrade the replicas first, then the agents",
            )
        cluster_id, _ = self._cluster()
        if not cluster_id:
            cluster_id = await self._wait_for_bootstrap()
        if hello.cluster_id not in ("", cluster_id):
            raise SessionDenied(
                "wrong-cluster",
                f"the agent belongs to cluster {hello.cluster_id}, but this is {cluster_id}",
                "point it at its own cluster, or give it a fresh directory",
            )
        if not _NODE.fullmatch(hello.node) or not all(0 <= amount < AMOUNT_MAX for amount in vector(hello.capacity)):
            raise SessionDenied("bad-hello", "node name or capacity is out of range", "names are DNS labels")

    async def _wait_for_bootstrap(self) -> str:
        """Wait for bootstrap and return the cluster ID. Agents often start together with the first replicas."""
        with contextlib.suppress(SkerryError):
            await self._proposer.barrier(timeout_s=BARRIER_S)
        cluster_id, _ = self._cluster()
        if not cluster_id:
            raise SessionDenied("not-formed", "the cluster is not formed yet", "try again shortly")
        return cluster_id

    async def _register(self, hello: AgentHello, principal: Principal) -> None:
        """Commit the hello's registration unless it is already stored."""
        await self._proposer.barrier(timeout_s=BARRIER_S)
        self._gate.check_revocation(principal)  # now with the latest state
        registration = self._state.registration(hello.node)
        if registration is not None and not registration.lost_index and _matches(registration, hello):
            return
        command = RegisterNode(
            hello.node,
            hello.incarnation,
            hello.boot_id,
            hello.capacity,
            hello.isolation,
            hello.isolation_why,
            hello.address,
            self._wall_ms(),
            labels=hello.labels,
            taints=hello.taints,
            installation=hello.installation,
            gpus=hello.gpus,
            cpus=hello.cpus,
            pool=hello.pool,
            bridge=hello.bridge,
            network=self._network,
        )
        applied = await self._proposer.propose(command, timeout_s=REGISTER_S)
        if applied.result.code:
            raise SessionDenied(applied.result.code, applied.result.message, applied.result.hint)
        await self._wait_applied(applied.index, timeout_s=REGISTER_S)


def check_identity(principal: Principal, hello: AgentHello) -> None:
    """Raise WrongIdentity unless the credentials allow this node and pool.

    Everything else in a session is attributed to the hello's node, so this check covers heartbeats, status and logs.
    """
    principal.check(hello.node, hello.pool)


def _matches(registration: Registration, hello: AgentHello) -> bool:
    fields = ("incarnation", "boot_id", *DESCRIPTION_FIELDS)
    return all(getattr(registration, field) == getattr(hello, field) for field in fields)
