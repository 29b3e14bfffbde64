"""Node endpoints: list, show, cordon, drain, uncordon, label, taint and remove.

Responses combine a node's committed state with live data from the replica that holds its agent session.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from cluster.http.server import Call
from scheduler.api.services import IdempotencyQuery, Services, encode_in_chunks, session_holders
from scheduler.errors import CommandRejected, LabelReserved, NodeNotFound
from scheduler.explain.reasons import TAINT_REMEDIES
from scheduler.leases.clients import serial_reused
from scheduler.model.commands import Labels, NodeChange, RemoveNode, SetNodeLabels, SetNodeState, SetNodeTaints
from scheduler.model.types import (
    GPU_LABEL,
    LABELS_MAX,
    NAME_PATTERN,
    POOL_LABEL,
    TAINTS_MAX,
    LabelKey,
    LabelValue,
    NodeState,
    Taint,
    TaintEffect,
)
from scheduler.state.results import NodeResult

_SET_BY_AGENTS: Final = {POOL_LABEL: "agent.pool", GPU_LABEL: "agent.gpus"}
"""Labels that come from the agent's configuration, with the setting for each. The API cannot set them."""

_NODE = re.compile(NAME_PATTERN)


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


class NodeHandlers:
    """Handlers for `/v1/nodes`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> dict[str, Any]:
        """List all nodes."""
        await self._services.read_barrier(call.query)
        sessions = session_holders(await self._services.replica_statuses())
        index = self._services.state.index
        return {
            "v": 1,
            "index": index,
            "nodes": await encode_in_chunks(with_sessions(self._services.state.nodes(), sessions)),
        }

    async def show(self, call: Call) -> dict[str, Any]:
        """Show one node with its allocations."""
        node = _node_path(call)
        await self._services.read_barrier(call.query)
        found = self._services.state.node(node, self._services.wall_ms())
        if found is None:
            raise _not_found(node)
        sessions = session_holders(await self._services.replica_statuses())
        return {"v": 1, "index": self._services.state.index, **_with_session(found, sessions)}

    async def cordon(self, call: Call) -> dict[str, Any]:
        """Mark a node unschedulable. Its allocations keep running."""
        return await self._set_state(call, NodeState.CORDONED)

    async def drain(self, call: Call) -> dict[str, Any]:
        """Mark a node unschedulable and move its services elsewhere. Batch jobs may finish."""
        return await self._set_state(call, NodeState.DRAINING)

    async def uncordon(self, call: Call) -> dict[str, Any]:
        """Make a node schedulable again."""
        return await self._set_state(call, NodeState.READY)

    async def label(self, call: Call) -> dict[str, Any]:
        """Set or remove a node's labels."""
        node, body = _node_path(call), call.body
        for key, setting in _SET_BY_AGENTS.items():
            if key in body.put:
                hint = f"start its agent with another {setting} instead"
                raise LabelReserved(f"{key} comes from the agent's configuration", hint=hint)
        return await self._change(call, SetNodeLabels(node, body.put, body.remove, self._services.wall_ms()))

    async def taint(self, call: Call) -> dict[str, Any]:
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

    async def remove(self, call: Call) -> dict[str, Any]:
        """Permanently remove a lost node."""
        return await self._change(call, RemoveNode(_node_path(call), self._services.wall_ms()))

    async def _set_state(self, call: Call, state: NodeState) -> dict[str, Any]:
        command = SetNodeState(_node_path(call), state.value, self._services.wall_ms())
        return {**await self._change(call, command), "state": state.value}

    async def _change(self, call: Call, command: NodeChange) -> dict[str, Any]:
        query: IdempotencyQuery = call.query
        try:
            result = (await self._services.change(query, command)).result
        except CommandRejected as rejection:
            if rejection.code == "no-such-node":
                raise _not_found(command.node) from None
            raise
        if not isinstance(result, NodeResult) or result.node != command.node:
            raise serial_reused(query.session, query.serial)
        return {"v": 1, "node": command.node, "index": result.index, "outcome": result.outcome}


def with_sessions(
    nodes: Iterator[dict[str, Any]], sessions: dict[str, tuple[str, tuple[int, int]]]
) -> Iterator[dict[str, Any]]:
    """Add each node's session and resource usage to its committed state."""
    return (_with_session(node, sessions) for node in nodes)


def _with_session(node: dict[str, Any], sessions: dict[str, tuple[str, tuple[int, int]]]) -> dict[str, Any]:
    session, usage = sessions.get(node["id"], (None, (0, 0)))
    used = None if session is None else {"cpu_ns": usage[0], "memory_bytes": usage[1]}
    return {**node, "session": session, "connected": session is not None, "used": used}


def _node_path(call: Call) -> str:
    node = call.path["node"]
    if not _NODE.fullmatch(node):
        raise _not_found(node[:64])
    return node


def _not_found(node: str) -> NodeNotFound:
    return NodeNotFound(f"there is no node {node}", hint="see `skerry node ls`", node=node)
