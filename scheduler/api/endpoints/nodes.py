"""Node endpoints: list, show, cordon, drain, uncordon, label, taint, probe and remove, and migrations.

Responses combine a node's committed state with live data from the replica that holds its agent session.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated, Final, Literal, TypeVar

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from cluster.http.server import Call
from scheduler.api.common import (
    CHUNK_ITEMS,
    WRITE_S,
    IdempotencyQuery,
    ReadQuery,
    Services,
    read_page,
    session_holders,
)
from scheduler.api.security.access import hide_others
from scheduler.controllers.migration import best_target
from scheduler.errors import AllocationNotFound, CommandRejected, LabelReserved, NodeNotFound
from scheduler.explain.reasons import TAINT_REMEDIES
from scheduler.leases.clients import serial_reused
from scheduler.model.agent_protocol import ProbePeers, ProbeReply, ProbeRequest
from scheduler.model.commands import Labels, Migrate, NodeChange, RemoveNode, SetNodeLabels, SetNodeState, SetNodeTaints
from scheduler.model.migration import TIMEOUT_MS, TIMEOUT_MS_MAX, Migration, Phase, Why
from scheduler.model.responses.migrations import MigrationBegunResponse, MigrationList, MigrationSummary
from scheduler.model.responses.nodes import (
    NodeConsumption,
    NodeFields,
    NodeList,
    NodeProbeResponse,
    NodeResponse,
    NodeSummary,
    NodeWriteResponse,
)
from scheduler.model.types import (
    CPU_POLICY_LABEL,
    GPU_LABEL,
    LABELS_MAX,
    NAME_PATTERN,
    POOL_LABEL,
    TAINTS_MAX,
    TOPOLOGY_POLICY_LABEL,
    LabelKey,
    LabelValue,
    NodeState,
    Taint,
    TaintEffect,
    job_id,
)
from scheduler.state import ClusterState, views
from scheduler.state.apply.placement.migrations import HINTS, check_source
from scheduler.state.results import MigrationResult, NodeResult
from scheduler.state.tables.allocations import NONE

_SET_BY_AGENTS: Final = {
    POOL_LABEL: "agent.pool",
    GPU_LABEL: "agent.gpus",
    CPU_POLICY_LABEL: "agent.cpu_policy",
    TOPOLOGY_POLICY_LABEL: "agent.topology_policy",
}
"""Labels that come from the agent's configuration, with the setting for each. The API cannot set them."""

NodeT = TypeVar("NodeT", bound=NodeFields)

_NODE = re.compile(NAME_PATTERN)


class DrainQuery(IdempotencyQuery, frozen=True):
    """Query parameters of a drain."""

    live: bool = False
    """Cordon the node, migrate the allocations that can keep their memory, and only then drain it. The node's
    `live_drain` shows the progress."""


class LabelRequest(Struct, forbid_unknown_fields=True):
    """Request to set labels, or remove them by key."""

    put: Labels = {}
    remove: Annotated[tuple[LabelKey, ...], Meta(max_length=LABELS_MAX)] = ()


class TaintPut(Struct, forbid_unknown_fields=True):
    """A taint to add."""

    key: LabelKey
    effect: TaintEffect
    value: LabelValue = ""


class TaintRemove(Struct, forbid_unknown_fields=True):
    """A taint to remove. An empty `effect` matches every effect."""

    key: LabelKey
    effect: Literal["", "NoSchedule", "PreferNoSchedule", "NoExecute"] = ""


class TaintRequest(Struct, forbid_unknown_fields=True):
    """Request to add or remove taints."""

    put: Annotated[tuple[TaintPut, ...], Meta(max_length=TAINTS_MAX)] = ()
    remove: Annotated[tuple[TaintRemove, ...], Meta(max_length=TAINTS_MAX)] = ()


class NodeProbeRequest(Struct, forbid_unknown_fields=True):
    """Request that a node ping `peers`, which are names of nodes, through the workload network."""

    peers: ProbePeers


class MigrateRequest(Struct, forbid_unknown_fields=True):
    """Request to migrate an allocation to `node`, or to the best other node if that is empty."""

    node: Annotated[str, Meta(max_length=253)] = ""
    reason: Why = "requested by an operator"
    live_only: bool = False
    """Fail rather than restart the workload."""
    timeout_ms: Annotated[int, Meta(ge=1000, le=TIMEOUT_MS_MAX)] = TIMEOUT_MS


class NodeHandlers:
    """Handlers for `/v1/nodes`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> NodeList:
        """List one page of nodes."""
        await self._services.read_barrier(call.query)
        sessions = session_holders(await self._services.replica_statuses())
        state = self._services.state
        index, names = state.index, state.store.nodes.slot_of
        page = await read_page(
            call.query, "nodes", names, lambda name: node_summary(state, name, sessions), partial(node_cost, state)
        )
        return NodeList(index=index, nodes=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> NodeResponse:
        """Show one node with one page of its allocations."""
        node, state = _node_path(call), self._services.state
        await self._services.read_barrier(call.query)
        sessions = session_holders(await self._services.replica_statuses())
        store, index = state.store, state.index
        if (slot := store.nodes.slot_of.get(node)) is None:
            raise _not_found(node)
        head = _with_session(views.node_head(store, slot, self._services.wall_ms()), sessions)
        keys = views.node_attempt_keys(store, slot)
        page = await read_page(call.query, "allocations", keys, partial(views.node_attempt, store, slot))
        return replace(head, index=index, allocations=page.items, next_token=page.next_token)

    async def probe(self, call: Call) -> NodeProbeResponse:
        """Have a node's agent test the path to other nodes."""
        node = _node_path(call)
        if node not in self._services.state.store.nodes.slot_of:
            await self._services.read_barrier(ReadQuery())
        if node not in self._services.state.store.nodes.slot_of:
            raise _not_found(node)
        reply = await self._services.agents.request(node, ProbeRequest(0, call.body.peers))
        assert isinstance(reply, ProbeReply), "a session matches the type of each reply"
        return NodeProbeResponse(mtu=reply.mtu, paths=reply.paths, failure=reply.failure)

    async def cordon(self, call: Call) -> NodeWriteResponse:
        """Mark a node unschedulable. Its allocations keep running."""
        return await self._set_state(call, NodeState.CORDONED)

    async def drain(self, call: Call) -> NodeWriteResponse:
        """Mark a node unschedulable and move its services elsewhere. Batch jobs may finish."""
        if not call.query.live:
            return await self._set_state(call, NodeState.DRAINING)
        command = SetNodeState(_node_path(call), NodeState.DRAINING.value, self._services.wall_ms(), live=True)
        return replace(await self._change(call, command), state=NodeState.CORDONED.value)

    async def uncordon(self, call: Call) -> NodeWriteResponse:
        """Make a node schedulable again."""
        return await self._set_state(call, NodeState.READY)

    async def label(self, call: Call) -> NodeWriteResponse:
        """Set or remove a node's labels."""
        node, body = _node_path(call), call.body
        for key, setting in _SET_BY_AGENTS.items():
            if key in body.put:
                hint = f"start its agent with another {setting} instead"
                raise LabelReserved(f"{key} comes from the agent's configuration", hint=hint)
        return await self._change(call, SetNodeLabels(node, body.put, body.remove, self._services.wall_ms()))

    async def taint(self, call: Call) -> NodeWriteResponse:
        """Add or remove taints. A NoExecute taint evicts allocations that do not tolerate it."""
        node, body = _node_path(call), call.body
        put = tuple(Taint(taint.key, taint.value, taint.effect) for taint in body.put)
        remove = tuple((taint.key, taint.effect) for taint in body.remove)
        try:
            return await self._change(call, SetNodeTaints(node, put, remove, self._services.wall_ms()))
        except CommandRejected as rejection:
            automatic = [key for key, _ in remove if key in TAINT_REMEDIES]
            if rejection.code != "bad-node-mark" or not automatic:
                raise
            hint = f"{TAINT_REMEDIES[automatic[0]].format(node)}: the taint is then removed automatically"
            raise CommandRejected(
                rejection.code, f"the taint {automatic[0]} on {node} is set automatically", hint
            ) from None

    async def remove(self, call: Call) -> NodeWriteResponse:
        """Permanently remove a lost node."""
        return await self._change(call, RemoveNode(_node_path(call), self._services.wall_ms()))

    async def _set_state(self, call: Call, state: NodeState) -> NodeWriteResponse:
        command = SetNodeState(_node_path(call), state.value, self._services.wall_ms())
        return replace(await self._change(call, command), state=state.value)

    async def _change(self, call: Call, command: NodeChange) -> NodeWriteResponse:
        query: IdempotencyQuery = call.query
        try:
            result = (await self._services.change(query, command)).result
        except CommandRejected as rejection:
            if rejection.code == "no-such-node":
                raise _not_found(command.node) from None
            raise
        if not isinstance(result, NodeResult) or result.node != command.node:
            raise serial_reused(query.session, query.serial)
        return NodeWriteResponse(node=command.node, index=result.index, outcome=result.outcome)


class MigrationHandlers:
    """Handlers for `/v1/migrations`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def begin(self, call: Call) -> MigrationBegunResponse:
        """Begin to migrate an allocation. If it is already on its way to that node, return that migration."""
        services, allocation, body = self._services, job_id(call.path["namespace"], call.path["name"]), call.body
        await services.read_barrier(ReadQuery())
        store = services.state.store
        job, ordinal = store.locate(allocation)
        if job is None or not job.wants(ordinal):
            hint = "name one allocation, such as web.0; `skerry job show` lists them"
            raise AllocationNotFound(f"there is no allocation {allocation[:200]}", hint=hint)
        epoch = 0 if (row := job.newest_row(ordinal)) == NONE else store.attempts.epoch[row]
        if (same := store.migrations.of(allocation, epoch)) is not None and body.node in ("", same.destination):
            return MigrationBegunResponse(index=same.id, id=same.id)
        if body.node in services.absent():
            why = f"{allocation} cannot go to {body.node}: the node is not renewing its lease"
            raise CommandRejected("destination-refused", why, "see `skerry node ls`, or choose another node")
        node = body.node or await self._best_node(allocation, epoch)
        command = Migrate(allocation, epoch, node, body.reason, services.wall_ms(), body.live_only, body.timeout_ms)
        result = (await services.proposer.propose(command, timeout_s=WRITE_S)).checked_result()
        assert isinstance(result, MigrationResult), "the result of Migrate"
        return MigrationBegunResponse(index=result.index, id=result.migration)

    async def _best_node(self, allocation: str, epoch: int) -> str:
        absent, state = await self._services.disconnected_nodes(), self._services.state
        if (found := check_source(state.store, allocation, epoch)) is not None:
            raise CommandRejected(*found, HINTS[found[0]])
        node = best_target(state, state.store.find(allocation, epoch), self._services.wall_ms(), absent)
        if not node:
            hint = "name a node with --to, to see why it does not fit there"
            raise CommandRejected("destination-refused", f"{allocation} fits on no other node", hint)
        return node

    async def ls(self, call: Call) -> MigrationList:
        """List the retained migrations of an allocation, or of all allocations of a job, newest first."""
        await self._services.read_barrier(call.query)
        state, allocation = self._services.state, job_id(call.path["namespace"], call.path["name"])
        index, retained = state.index, state.store.migrations.all()
        found = [
            migration
            for migration in retained
            if allocation in (migration.allocation, migration.allocation.rpartition(".")[0])
        ]
        progress = ""
        if found and found[-1].phase in (Phase.PREPARING, Phase.TRANSFERRING):
            statuses = await self._services.replica_statuses()
            moving = found[-1].allocation
            progress = next((row.progress[moving] for row in statuses if moving in row.progress), "")
        migrations = hide_others(call.caller, state.store, [_migration(migration) for migration in found[::-1]])
        return MigrationList(index=index, migrations=migrations, progress=progress)


def _migration(migration: Migration) -> MigrationSummary:
    """Describe a migration without the certificates and the address, which are only for its agents."""
    shown = {name: value for name, value in asdict(migration).items() if name in MigrationSummary.__struct_fields__}
    return MigrationSummary(**shown, live=migration.is_live)


def node_cost(state: ClusterState, name: str) -> int:
    """Return the work of `node_summary`, for `read_page`. A draining node also checks the budgets of its jobs."""
    nodes = state.store.nodes
    return CHUNK_ITEMS if nodes.slot_of.get(name) in nodes.draining else 1


def node_summary(
    state: ClusterState, name: str, sessions: dict[str, tuple[str, tuple[int, int]]]
) -> NodeSummary | None:
    """Describe a node for lists, with its session and resource usage. Return None if it does not exist."""
    slot = state.store.nodes.slot_of.get(name)
    return None if slot is None else _with_session(views.node(state.store, slot), sessions)


def _with_session(node: NodeT, sessions: dict[str, tuple[str, tuple[int, int]]]) -> NodeT:
    if node.id not in sessions:
        return node
    replica, (cpu_ns, memory_bytes) = sessions[node.id]
    used = NodeConsumption(cpu_ns=cpu_ns, memory_bytes=memory_bytes)
    return replace(node, session=replica, connected=True, used=used)


def _node_path(call: Call) -> str:
    node = call.path["node"]
    if not _NODE.fullmatch(node):
        raise _not_found(node[:64])
    return node


def _not_found(node: str) -> NodeNotFound:
    return NodeNotFound(f"there is no node {node}", hint="see `skerry node ls`", node=node)
