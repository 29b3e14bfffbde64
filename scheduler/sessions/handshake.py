"""Check an agent's hello and register its node.

A registration is committed only if it differs from the stored one, so reconnecting after an election writes nothing to
the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable

from cluster.errors import SkerryError
from cluster.identity.principal import Gate, Principal
from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.model.agent_protocol import PROTOCOL_VERSION, AgentHello, SessionAccepted
from scheduler.model.commands import RegisterNode
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.resources import vector
from scheduler.model.types import NAME_PATTERN
from scheduler.replication.proposals import Proposer
from scheduler.replication.reverts import RevertGuard
from scheduler.sessions.connection import BadFrame, SessionConnection, SessionLost
from scheduler.state import ClusterState
from scheduler.state.tables.nodes import DESCRIPTION_FIELDS, Registration

HELLO_S = 5.0
BARRIER_S = 3.0
REGISTER_S = 5.0
REGISTRATIONS_MAX = 8
"""How many registrations of each kind a replica has in flight, until it has applied them itself.

A lost node's return takes milliseconds to apply. After a partition, thousands would fill the log faster than that.
"""
TURN_S = 3.0
"""How long a registration waits for the others."""
AMOUNT_MAX = 1 << 50

_NODE = re.compile(NAME_PATTERN)


class SessionDenied(SkerryError):
    """An agent was not admitted. The code gives the reason."""

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # per rejection, not per class


class Handshake:
    """The replica's side of the exchange that opens a session.

    Args:
        cluster_id: Returns "" before bootstrap.
        wait_applied: Waits until an index is applied locally.
        wall_ms: Unix milliseconds, for display only.
        timing: The configured lease timing, from which agents derive their heartbeat interval.
        revert_guard: None for a fork, which may be behind its agents.
        check_open: Raises SkerryError while agents must go elsewhere.
    """

    def __init__(
        self,
        *,
        replica: str,
        state: ClusterState,
        proposer: Proposer,
        gate: Gate,
        cluster_id: Callable[[], str],
        leader: Callable[[], str | None],
        wait_applied: Callable[..., Awaitable[None]],
        wall_ms: Callable[[], int],
        timing: LeaseTiming,
        network: ClusterNetwork,
        revert_guard: RevertGuard | None,
        check_open: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._state = state
        self._proposer = proposer
        self._gate = gate
        self._cluster_id = cluster_id
        self._leader = leader
        self._wait_applied = wait_applied
        self._wall_ms = wall_ms
        self._timing = timing
        self._network = network
        self._revert_guard = revert_guard
        self._check_open = check_open
        # A node that only reports a change has a lease to lose, so it does not queue behind new and lost nodes.
        self._joins = asyncio.Semaphore(REGISTRATIONS_MAX)
        self._updates = asyncio.Semaphore(REGISTRATIONS_MAX)

    async def begin(self, connection: SessionConnection, principal: Principal) -> AgentHello:
        """Return the agent's hello once its node is registered. Raises SkerryError if the agent must be rejected."""
        hello = await self._hello(connection)
        check_identity(principal, hello)
        self._check_open()
        await self._register(hello, principal)
        self._check_open()
        return hello

    async def finish(self, connection: SessionConnection, lease_ms: int, *, supports_subscriptions: bool) -> None:
        """Tell the agent that its session is open."""
        accepted = SessionAccepted(
            self._cluster_id(),
            self._replica,
            self._leader(),
            lease_ms,
            self._timing.heartbeat_ms(lease_ms * MS_NS, len(self._state.store.nodes.slot_of)),
            supports_subscriptions=supports_subscriptions,
            revert_alert=self._revert_guard.alert if self._revert_guard else "",
        )
        await connection.send(accepted)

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
                "run the replicas' version of Skerry on this node; see docs/guides/upgrading.md",
            )
        cluster_id = self._cluster_id()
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
        cluster_id = self._cluster_id()
        if not cluster_id:
            raise SessionDenied("not-formed", "the cluster is not formed yet", "try again shortly")
        return cluster_id

    async def _register(self, hello: AgentHello, principal: Principal) -> None:
        """Commit the hello's registration unless it is already stored."""
        await self._proposer.barrier(timeout_s=BARRIER_S)
        self._gate.check_revocation(principal)  # now with the latest state
        if self._revert_guard is not None:
            await self._revert_guard.check_node(hello.node, hello.position)
        registration = self._state.registration(hello.node)
        if registration is not None and not registration.lost_index and self._can_keep(registration, hello):
            return
        turns = self._joins if registration is None or registration.lost_index else self._updates
        try:
            async with asyncio.timeout(TURN_S):
                await turns.acquire()
        except TimeoutError:
            message = f"replica {self._replica} is registering other nodes"
            raise SessionDenied("overloaded", message, "try again shortly") from None
        try:
            await self._commit_registration(hello)
        finally:
            turns.release()

    async def _commit_registration(self, hello: AgentHello) -> None:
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

    def _can_keep(self, registration: Registration, hello: AgentHello) -> bool:
        if self._revert_guard is not None and self._revert_guard.is_halted():
            # New labels or taints cannot be committed, but the node's fenced workloads still need its lease.
            return registration.incarnation == hello.incarnation
        return _matches(registration, hello)


def check_identity(principal: Principal, hello: AgentHello) -> None:
    """Raise WrongIdentity unless the credentials allow this node and pool.

    Everything else in a session is attributed to the hello's node, so this check covers heartbeats, status and logs.
    """
    principal.check(hello.node, hello.pool)


def _matches(registration: Registration, hello: AgentHello) -> bool:
    fields = ("incarnation", "boot_id", *DESCRIPTION_FIELDS)
    return all(getattr(registration, field) == getattr(hello, field) for field in fields)
