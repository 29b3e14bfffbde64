"""Track this replica's agent sessions, at most one per node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

from msgspec.structs import replace

from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.model.agent_protocol import RENEWALS_PER_LEASE, AgentHello, Heartbeat
from scheduler.model.node_metrics import NodeMetrics
from scheduler.replication.health import ReplicaStatus
from scheduler.replication.proposals import Proposer
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.connection import CLOSES_PER_ITERATION, SessionConnection
from scheduler.sessions.fanout import Fanout
from scheduler.sessions.redirect import end_sessions
from scheduler.sessions.reports import ReportBatcher
from scheduler.sessions.session import AgentSession
from scheduler.state import ClusterState
from scheduler.state.catalog.feed import CatalogFeed

IDLE_S = 15.0
"""A session is closed after this long without a frame, or later if leases are long; see `_idle_s`."""
IDLE_CHECKS = 10
"""How often all sessions are checked in that time. A timer for each would have to be moved for every frame."""
GOODBYE_S = 1.0
PROGRESS_ENTRIES_MAX = 2048


class SessionRegistry:
    """The open sessions, and the loops that they share.

    Args:
        new_session: The constructor of `AgentSession`, with the arguments that the registry does not supply.
        generation: Returns the cluster's generation.
        wall_ms: Unix milliseconds, for display only.
        check_open: See `Fanout`.
        catalog_messages_per_s, catalog_bytes_per_s: See `CatalogPublisher`.
    """

    def __init__(
        self,
        *,
        state: ClusterState,
        proposer: Proposer,
        new_session: Callable[..., AgentSession],
        generation: Callable[[], int],
        wall_ms: Callable[[], int],
        timing: LeaseTiming,
        check_open: Callable[[], None],
        catalog: CatalogFeed,
        catalog_messages_per_s: int,
        catalog_bytes_per_s: int | None = None,
    ) -> None:
        self._state = state
        self._new_session = new_session
        self._generation = generation
        self._timing = timing
        self.catalog = catalog
        self._by_node: dict[str, AgentSession] = {}
        self._reports = ReportBatcher(
            proposer, wall_ms, nodes=self._node_count, owners=lambda: len(state.store.shards.owners)
        )
        self.publisher = CatalogPublisher(self.catalog, self._by_node, catalog_messages_per_s, catalog_bytes_per_s)
        self._fanout = Fanout(self._by_node, proposer, self.publisher, check_open, nodes=self._node_count)
        self._seen_index = 0

    async def run(self) -> None:
        """Push desired state, commit status reports and close idle sessions until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._fanout.run(), name="fanout")
            group.create_task(self._reports.run(), name="reports")
            while True:
                idle_s = self._idle_s()
                since_s = asyncio.get_running_loop().time() - idle_s
                await self._close_idle(since_s)
                self.publisher.review_budget()
                await asyncio.sleep(idle_s / IDLE_CHECKS)

    def _idle_s(self) -> float:
        """Return how long a session may be silent. A heartbeat may be a third of a lease late, even a sparse one."""
        lease_ms = self.lease_ms()
        interval_ms = self._timing.heartbeat_ms(lease_ms * MS_NS, self._node_count())
        return max(IDLE_S, lease_ms / 2000, (interval_ms + lease_ms / 3) / 1000)

    async def _close_idle(self, since_s: float) -> None:
        for number, session in enumerate(list(self._by_node.values()), 1):
            session.close_if_idle(since_s)
            if number % CLOSES_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def create(
        self, connection: SessionConnection, hello: AgentHello, check_credentials: Callable[[], None]
    ) -> AgentSession:
        """Return a session that uses the shared loops. They serve it from `add` until `remove`."""

        def subscribe(topics: Iterable[str]) -> None:
            # A replaced session may still read a frame. Naming the session here would create a reference cycle.
            current = self._by_node.get(hello.node)
            if current is not None and current.hello is hello:
                self.publisher.subscribe(hello.node, topics)

        return self._new_session(
            connection=connection,
            hello=hello,
            generation=self._generation(),
            reports=self._reports,
            mark_dirty=lambda: self._fanout.mark([hello.node]),
            catalog=self.catalog,
            subscribe=subscribe,
            check_credentials=check_credentials,
        )

    async def add(self, session: AgentSession) -> None:
        """Add a session, and end the node's previous one, which is probably a half-open connection."""
        previous = self._by_node.get(session.node)
        self._by_node[session.node] = session
        if previous is not None:
            await previous.end("replaced")

    def remove(self, session: AgentSession) -> None:
        """Remove a session, unless a newer one has replaced it."""
        if self._by_node.get(session.node) is session:
            self.publisher.subscribe(session.node, ())
            self.catalog.views.close(session.node)
            del self._by_node[session.node]

    def _node_count(self) -> int:
        return len(self._state.store.nodes.slot_of)

    def lease_ms(self) -> int:
        """Return the longest duration that a node's lease may have now."""
        return max(self._timing.lease_ns // MS_NS, self._state.store.nodes.lease_bound_ms)

    def add_to_status(self, status: ReplicaStatus) -> ReplicaStatus:
        """Return `status` with the connected nodes, their last reported usage and their `progress`."""
        usage = {node: session.node_usage for node, session in self._by_node.items()}
        return replace(status, sessions=usage, progress=self.progress())

    def heartbeats(self, *, settled: bool = False) -> dict[str, Heartbeat]:
        """Return each node's last heartbeat if it is recent: at most a third of a lease old, or half if sparse.

        With `settled`, leave out sessions that are younger than that. An agent has one session at a time, so two
        replicas then do not return the same node, even if one has not noticed that its session is dead.
        """
        lease_ms = self.lease_ms()
        interval_ms = self._timing.heartbeat_ms(lease_ms * MS_NS, self._node_count())
        recent_ms = max(lease_ms / 3, interval_ms + lease_ms / RENEWALS_PER_LEASE)
        since_s = asyncio.get_running_loop().time() - recent_ms / 1000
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

    async def end_all(self, why: str) -> None:
        """Disconnect all agents. They may connect again."""
        await end_sessions(list(self._by_node.values()), why, timeout_s=GOODBYE_S)
