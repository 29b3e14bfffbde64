"""Apply node commands: register, cordon, drain, declare lost, settle and remove.

When a known node registers again:

- Same boot id, incarnation and attributes: nothing changes, and plans stay valid.
- Same boot id, new incarnation: the sandboxer was replaced. Attempts stay until the agent reports each of them.
- New boot id: all attempts are lost and their capacity is freed.

A lost node keeps its slot and its allocated capacity, and its attempts become unknown. Their `on_disconnect` policy
decides whether they are replaced. Replacement stops once the node registers again, because it may restart them. The
leader decides when a lease has expired; nothing here reads a clock.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from scheduler.commands import RegisterNode, RemoveNode, SetNodeState
from scheduler.dimensions import capacity_fields
from scheduler.engine.room import NAMES_MAX
from scheduler.model import Exit, NodeState
from scheduler.state import losses
from scheduler.state.allocations import NONE
from scheduler.state.books import LOST_EXIT, StateStore
from scheduler.state.evicting import evict, labels_taints_event, with_taint_times
from scheduler.state.marking import no_such_node
from scheduler.state.nodes import NODES_MAX, Registration
from scheduler.state.results import Change, NodeResult


def register(store: StateStore, index: int, command: RegisterNode) -> NodeResult:
    """Apply RegisterNode for a new or known node."""
    nodes = store.nodes
    old = nodes.entry(command.node)
    if old is None:
        return _join(store, index, command)
    rejected = losses.reject_if_in_use(store, index, old, command) or _too_many_names(store, index, command)
    if rejected is not None:
        return rejected
    outcome = "returned" if losses.has_returned(old, command) else _outcome(old, command)
    if outcome == "unchanged":
        return NodeResult(index=index, node=command.node, generation=old.generation, outcome=outcome)
    slot = nodes.slot_of[command.node]
    changes: list[Change] = []
    if outcome == "rebooted":
        changes = _end_all_attempts(store, slot, index, command.time_ms)
    elif outcome == "replaced":
        for row in nodes.rows[slot]:
            store.attempts.sequence[row] = NONE
    entry = _registration(command, old.state, old.generation + 1, index)
    settled = losses.is_settled(store, slot, old, outcome)
    entry = replace(entry, given_labels=old.given_labels, given_taints=old.given_taints, settled=settled)
    entry = with_taint_times(store, old, entry, command.time_ms)
    nodes.put(slot, entry)
    if old.lost_index:
        losses.reset_attempts(store, slot)
    evicted = evict(store, slot, index)
    changes.append(_node_event("register", entry, index))
    if slot in nodes.evicting:
        changes.append(labels_taints_event(entry, index, command.time_ms, evicted))
    return NodeResult(
        index=index, node=command.node, generation=entry.generation, outcome=outcome, changes=tuple(changes)
    )


def set_state(store: StateStore, index: int, command: SetNodeState) -> NodeResult:
    """Cordon, drain or uncordon."""
    slot = store.nodes.slot_of.get(command.node)
    if slot is None:
        return NodeResult(
            index=index,
            node=command.node,
            code="no-such-node",
            message=f"there is no node {command.node}",
            hint="list nodes with: node ls",
        )
    if command.state not in tuple(NodeState):
        return NodeResult(
            index=index,
            node=command.node,
            code="bad-node-state",
            message=f"{command.state!r} is no state of a node",
            hint=f"use one of: {', '.join(NodeState)}",
        )
    entry = store.nodes.entries[slot]
    wanted = NodeState(command.state)
    if entry.state is wanted:
        return NodeResult(index=index, node=command.node, generation=entry.generation, outcome="unchanged")
    entry = store.nodes.set_state(slot, wanted, index)
    return NodeResult(
        index=index,
        node=command.node,
        generation=entry.generation,
        outcome=wanted.value,
        changes=(_node_event("state", entry, index),),
    )


def remove(store: StateStore, index: int, command: RemoveNode) -> NodeResult:
    """Remove a lost node for good, so that its allocations are placed elsewhere."""
    slot = store.nodes.slot_of.get(command.node)
    if slot is None:
        return no_such_node(index, command.node)
    if not store.nodes.entries[slot].lost_index:
        return NodeResult(
            index=index, node=command.node, code="node-not-lost",
            message=f"{command.node} is not lost, and may run work",
            hint="stop its agent and its workloads first; it is declared lost a few seconds later",
        )  # fmt: skip
    changes = _end_all_attempts(store, slot, index, command.time_ms, replace(LOST_EXIT, detail="the node was removed"))
    entry = store.nodes.remove(slot, index)
    event = _node_event("removed", entry, index)
    return NodeResult(
        index=index, node=command.node, generation=entry.generation, outcome="removed", changes=(*changes, event)
    )


def _join(store: StateStore, index: int, command: RegisterNode) -> NodeResult:
    if len(store.nodes) >= NODES_MAX:
        return NodeResult(
            index=index,
            node=command.node,
            code="too-many-nodes",
            message=f"{NODES_MAX} nodes are registered",
            hint="start another cluster",
        )
    if (rejected := _too_many_names(store, index, command)) is not None:
        return rejected
    entry = _registration(command, NodeState.READY, 1, index)
    slot = store.nodes.add(entry)
    changes = [_node_event("register", entry, index)]
    if slot in store.nodes.evicting:
        changes.append(labels_taints_event(entry, index, command.time_ms, ()))
    return NodeResult(index=index, node=command.node, generation=1, outcome="registered", changes=tuple(changes))


def _too_many_names(store: StateStore, index: int, command: RegisterNode) -> NodeResult | None:
    if store.nodes.capacities.can_track(store.nodes.slot_of.get(command.node), command.capacity.extended):
        return None
    return NodeResult(
        index=index,
        node=command.node,
        code="too-many-resources",
        message=f"with those of {command.node} there would be more than {NAMES_MAX} named resources",
        hint="use one name per kind of resource on all nodes (agent.resources), and labels for variants",
    )


def _outcome(old: Registration, command: RegisterNode) -> str:
    if command.boot_id != old.boot_id:
        return "rebooted"
    if command.incarnation != old.incarnation:
        return "replaced"
    fields = ("capacity", "isolation", "isolation_why", "address", "labels", "taints", "installation", "gpus", "pool")
    same = all(getattr(command, field) == getattr(old, field) for field in fields)
    return "unchanged" if same else "updated"


def _registration(command: RegisterNode, state: NodeState, generation: int, index: int) -> Registration:
    return Registration(
        node=command.node,
        incarnation=command.incarnation,
        boot_id=command.boot_id,
        capacity=command.capacity,
        isolation=command.isolation,
        isolation_why=command.isolation_why,
        address=command.address,
        state=state,
        generation=generation,
        registered_index=index,
        labels=command.labels,
        taints=command.taints,
        installation=command.installation,
        gpus=command.gpus,
        pool=command.pool,
    )


def _end_all_attempts(store: StateStore, slot: int, index: int, time_ms: int, end: Exit = LOST_EXIT) -> list[Change]:
    rows = sorted(store.nodes.rows[slot])  # the order decides which rows are reused, so it must survive a restart
    changes = [store.end(row, end, index=index, time_ms=time_ms) for row in rows]
    assert not store.nodes.rows[slot], "nothing is left there"
    store.nodes.stops.clear(slot)
    return changes


def _node_event(do: str, entry: Registration, index: int) -> Change:
    fields: dict[str, Any] = {
        "do": do,
        "index": index,
        "node": entry.node,
        "incarnation": entry.incarnation,
        "boot": entry.boot_id,
        "installation": entry.installation,
        "capacity": capacity_fields(entry.capacity),
        "pool": entry.pool,
        "state": entry.display_state,
    }
    return "node", fields
