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

from collections.abc import Collection
from typing import Any

from msgspec.structs import replace

from scheduler.engine.capacity import NAMES_MAX
from scheduler.engine.rules.selectors import Int64s
from scheduler.model.commands import Loss, NodeSettled, NodesLost, RegisterNode, RemoveNode, SetNodeState
from scheduler.model.lifecycle import AttemptEvent, next_state
from scheduler.model.limits import NODES_MAX
from scheduler.model.migration import LIVE_DRAIN
from scheduler.model.provisional import is_provisional
from scheduler.model.resources import capacity_fields
from scheduler.model.types import AllocationState, Exit, NodeState
from scheduler.state.apply.nodes.attributes import evict, labels_taints_event, no_such_node, with_taint_times
from scheduler.state.apply.nodes.volumes import lose_volumes
from scheduler.state.apply.placement.kept_copies import keep_copies
from scheduler.state.apply.placement.surplus import defer_stops
from scheduler.state.blame import WorkingOn, blame
from scheduler.state.results import Change, LossResult, NodeResult
from scheduler.state.store import LOST_EXIT, StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.nodes import DESCRIPTION_FIELDS, Registration

_ROWS_PER_CHUNK = 2048


def mark_lost(store: StateStore, index: int, command: NodesLost) -> LossResult:
    """Apply NodesLost. A node that has registered again in the meantime is rejected individually."""
    lost: list[str] = []
    refused: list[tuple[str, str]] = []
    changes: list[Change] = []
    for loss in command.losses:
        with WorkingOn(node=loss.node):
            entry = store.nodes.entry(loss.node)
            code = _check_loss(entry, loss)
            if code or entry is None:
                refused.append((loss.node, code))
                continue
            lost.append(loss.node)
            changes.append(_mark_node_lost(store, entry, index, command.declared_by, loss.silent_ms))
    return LossResult(index=index, lost=tuple(lost), refused=tuple(refused), changes=tuple(changes))


def settle(store: StateStore, index: int, command: NodeSettled) -> NodeResult:
    """Apply NodeSettled: the wait that `is_settled` began is over, so the node may get work."""
    entry = store.nodes.entry(command.node)
    if entry is None or entry.registered_index != command.registered_index or entry.settled:
        code = "no-such-node" if entry is None else "node-changed"
        return NodeResult(
            index=index, node=command.node, code=code, message=f"{command.node} is not waiting for that lease to expire"
        )
    entry = replace(entry, settled=True, generation=entry.generation + 1)
    slot = store.nodes.slot_of[command.node]
    store.nodes.put(slot, entry)
    store.nodes.touch(slot, index)
    return NodeResult(index=index, node=command.node, generation=entry.generation, outcome="settled")


def reject_if_in_use(store: StateStore, index: int, old: Registration, command: RegisterNode) -> NodeResult | None:
    """Reject a registration whose node id may still be in use, until the old node is declared lost.

    A different data directory may be a different machine. So may a different boot id, which matters if the node has
    fenced workloads: they could run until the old lease expires.
    """
    if old.lost_index:
        return None
    other = bool(old.installation) and command.installation != old.installation
    rebooted = command.boot_id != old.boot_id
    if not other and not (rebooted and stop_grace_s(store, store.nodes.slot_of[old.node]) is not None):
        return None
    what = "from another directory" if other else "before its last boot"
    return NodeResult(
        index=index,
        node=old.node,
        generation=old.generation,
        code="node-in-use",
        message=f"an agent of node {old.node} {what} may still be alive",
        hint="it is admitted once that one is declared lost; if two agents run, give each a node id of its own",
    )


def has_returned(old: Registration, command: RegisterNode) -> bool:
    """Return whether a lost node has returned with the same sandboxer and boot id."""
    same = (command.incarnation, command.boot_id) == (old.incarnation, old.boot_id)
    return same and old.lost_index > 0


def is_settled(store: StateStore, slot: int, old: Registration, outcome: str) -> bool:
    """Return whether a node that registers again may get work at once.

    The previous incarnation's lease no longer matters if the node was declared lost or has no workload that depends on
    a lease. But after an outage, the first node to return must not take over the work of the others. They would return
    a moment later, and stop their servers before the replacements are ready.
    """
    may_wait = not store.is_fork  # only a leader ends the wait
    if may_wait and old.lost_index and outcome != "rebooted" and awaits_lost_nodes(store, except_slot=slot):
        return False
    if outcome == "replaced" and not old.lost_index:
        return stop_grace_s(store, slot) is None
    return old.settled or old.lost_index > 0 or outcome == "rebooted"


def awaits_lost_nodes(store: StateStore, except_slot: int = NONE) -> bool:
    """Return whether a lost node has a last known endpoint that will be replaced as soon as a node has room."""
    # Every returning node asks this, and thousands may return together. So both answers are found early if possible.
    if not store.jobs.pending:
        return False
    (rows,) = (store.attempts.lost_index.dense(store.attempts.table.rows) != 0).nonzero()
    chunks = (rows[first : first + _ROWS_PER_CHUNK] for first in range(0, len(rows), _ROWS_PER_CHUNK))
    return any(_has_awaited_endpoint(store, chunk, except_slot) for chunk in chunks)


def _has_awaited_endpoint(store: StateStore, rows: Int64s, except_slot: int) -> bool:
    attempts = store.attempts
    for column in (attempts.replaceable, attempts.address):
        rows = rows[column.gather(rows) != 0]
    rows = rows[(attempts.stop_index.gather(rows) == 0) & (attempts.node.gather(rows) != except_slot)]
    serving = (row for row in rows.tolist() if attempts.ready_ms[row] or row in attempts.restarting)
    return any(attempts.ordinal[row] in store.job_of(row).pending for row in serving)


def reset_attempts(store: StateStore, slot: int) -> None:
    """Reset the attempts of a returned node, which must report each of them again."""
    attempts = store.attempts
    for row in sorted(store.nodes.rows[slot]):
        attempts.sequence[row] = NONE
        attempts.lost_index[row] = 0
        if attempts.state(row) is AllocationState.UNKNOWN:
            try:
                store.update_pending(store.job_of(row), attempts.ordinal[row])
            except Exception as error:
                blame(error, store.job_of(row).id)
                raise


def unknown_attempts(store: StateStore, slot: int) -> tuple[tuple[str, int], ...]:
    """Return (allocation, epoch) for the node's unknown attempts."""
    attempts = store.attempts
    return tuple(
        (store.allocation_of(row), attempts.epoch[row])
        for row in sorted(store.nodes.rows[slot])
        if attempts.state(row) is AllocationState.UNKNOWN
    )


def stop_grace_s(store: StateStore, slot: int) -> int | None:
    """Return the longest stop grace period of the node's fenced workloads, or None if it has none."""
    fences = [store.attempts.fence[row] for row in store.nodes.rows[slot]]
    largest = max(fences, default=0)
    return largest - 1 if largest else None


def _check_loss(entry: Registration | None, loss: Loss) -> str:
    if entry is None:
        return "no-such-node"
    if entry.lost_index:
        return "node-lost"
    same = (entry.incarnation, entry.registered_index) == (loss.incarnation, loss.registered_index)
    return "" if same else "node-changed"


def _mark_node_lost(store: StateStore, entry: Registration, index: int, by: str, silent_ms: int) -> Change:
    nodes, attempts = store.nodes, store.attempts
    slot = nodes.slot_of[entry.node]
    entry = replace(entry, lost_index=index, generation=entry.generation + 1)
    nodes.put(slot, entry)
    nodes.touch(slot, index)
    rows = sorted(nodes.rows[slot])
    for row in rows:
        try:
            after = next_state(attempts.state(row), AttemptEvent.NODE_LOST)
            assert after is not None, "only live attempts are on a node"
            store.readiness.note(row)
            attempts.set_state(row, after)
            attempts.sequence[row] = NONE  # not needed, but the value is part of the state digest
            attempts.lost_index[row] = index
            store.update_pending(store.job_of(row), attempts.ordinal[row])
            store.jobs.touch(store.job_of(row))
            if attempts.stop_index[row]:  # it may have to give up its quota
                store.jobs.touched[attempts.job[row]] = None
        except Exception as error:
            blame(error, store.job_of(row).id)
            raise
    return "node", {
        "do": "lost",
        "index": index,
        "node": entry.node,
        "incarnation": entry.incarnation,
        "state": "lost",
        "by": by,
        "silent_ms": silent_ms,
        "unknown": len(rows),
        "capacity": capacity_fields(entry.capacity),
    }


def register(store: StateStore, index: int, command: RegisterNode) -> NodeResult:
    """Apply RegisterNode for a new or known node."""
    nodes = store.nodes
    old = nodes.entry(command.node)
    if old is None:
        return _join(store, index, command)
    rejected = reject_if_in_use(store, index, old, command) or _too_many_resources(store, index, command)
    rejected = rejected or _no_subnet(store, index, command, old.subnet)
    if rejected is not None:
        return rejected
    outcome = "returned" if has_returned(old, command) else _outcome(old, command)
    if outcome == "unchanged":
        return NodeResult(index=index, node=command.node, generation=old.generation, outcome=outcome)
    slot = nodes.slot_of[command.node]
    changes: list[Change] = []
    if outcome == "rebooted":
        changes = _end_attempts(store, slot, index, command.time_ms, kept=_unreported_adoptions(store, slot))
    elif outcome == "replaced":
        for row in nodes.rows[slot]:
            store.attempts.sequence[row] = NONE
    entry = _registration(command, old.state, old.generation + 1, index, old.created_ms)
    settled = is_settled(store, slot, old, outcome)
    entry = replace(entry, given_labels=old.given_labels, given_taints=old.given_taints, settled=settled)
    entry = replace(entry, subnet=old.subnet or _take_subnet(store, command))
    entry = with_taint_times(store, old, entry, command.time_ms)
    nodes.put(slot, entry)
    nodes.touch(slot, index)
    kept: list[Change] = []
    if old.lost_index:
        kept = keep_copies(store, slot, index)
        defer_stops(store, slot, command.time_ms)
        reset_attempts(store, slot)
    evicted = evict(store, slot, index)
    changes += [_node_event("register", entry, index), *kept]
    if slot in nodes.evicting:
        changes.append(labels_taints_event(entry, index, command.time_ms, evicted))
    return NodeResult(
        index=index, node=command.node, generation=entry.generation, outcome=outcome, changes=tuple(changes)
    )


def renew_registrations(store: StateStore, index: int) -> None:
    """Date every registration to the first index of a new generation.

    A node may have registered again in entries that were lost, and it takes no lease for an older registration.
    """
    nodes = store.nodes
    for slot in list(nodes.slot_of.values()):
        nodes.put(slot, replace(nodes.entries[slot], registered_index=index))


def set_state(store: StateStore, index: int, command: SetNodeState) -> NodeResult:
    """Cordon, drain or uncordon."""
    slot = store.nodes.slot_of.get(command.node)
    if slot is None:
        return no_such_node(index, command.node)
    if command.state not in tuple(NodeState):
        return NodeResult(
            index=index,
            node=command.node,
            code="bad-node-state",
            message=f"{command.state!r} is not a node state",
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
            index=index,
            node=command.node,
            code="node-not-lost",
            message=f"{command.node} is not lost, and may run work",
            hint="stop its agent and its workloads first; it is declared lost a few seconds later",
        )
    changes = _end_attempts(store, slot, index, command.time_ms, replace(LOST_EXIT, detail="the node was removed"))
    changes += lose_volumes(store, index, command.node)
    entry = store.nodes.remove(slot, index)
    store.moves.discard(LIVE_DRAIN, command.node)
    for feature in store.features:
        feature.node_removed(command.node)
    store.identities.revoke("node", command.node, command.time_ms)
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
    rejected = _too_many_resources(store, index, command) or _no_subnet(store, index, command, "")
    if rejected is not None:
        return rejected
    entry = _registration(command, NodeState.READY, 1, index, command.time_ms)
    entry = replace(entry, subnet=_take_subnet(store, command))
    slot = store.nodes.add(entry)
    changes = [_node_event("register", entry, index)]
    if slot in store.nodes.evicting:
        changes.append(labels_taints_event(entry, index, command.time_ms, ()))
    return NodeResult(index=index, node=command.node, generation=1, outcome="registered", changes=tuple(changes))


def _no_subnet(store: StateStore, index: int, command: RegisterNode, subnet: str) -> NodeResult | None:
    """Reject a node that needs a subnet and cannot get one. `subnet` is the node's current subnet."""
    subnets, network = store.nodes.subnets, command.network
    if subnet or not command.bridge or network is None:
        return None
    if subnets.taken and network != subnets.network:
        return NodeResult(
            index=index,
            node=command.node,
            code="network-mismatch",
            message=f"this replica is set to {network}, but the cluster's nodes use {subnets.network}",
            hint="give all replicas the cluster's network settings; they can change only while no node has a subnet",
        )
    if subnets.find(network) is None:
        return NodeResult(
            index=index,
            node=command.node,
            code="no-free-subnet",
            message=f"all {network.subnet_count} subnets of the cluster's range {network.range} belong to other nodes",
            hint="remove nodes that are gone with `skerry node rm`",
        )
    return None


def _take_subnet(store: StateStore, command: RegisterNode) -> str:
    """Return a new subnet for a node with a bridge, or else "". The caller has checked that one is free."""
    if not command.bridge or command.network is None:
        return ""
    number = store.nodes.subnets.find(command.network)
    assert number is not None, "the registration was checked"
    return store.nodes.subnets.take(command.network, number)


def _too_many_resources(store: StateStore, index: int, command: RegisterNode) -> NodeResult | None:
    if store.nodes.capacities.can_track(store.nodes.slot_of.get(command.node), command.capacity.extended):
        return None
    return NodeResult(
        index=index,
        node=command.node,
        code="too-many-resources",
        message=f"{command.node} would bring the cluster to more than {NAMES_MAX} named resources",
        hint="use one name per kind of resource on all nodes (agent.resources), and labels for variants",
    )


def _outcome(old: Registration, command: RegisterNode) -> str:
    if command.boot_id != old.boot_id:
        return "rebooted"
    if command.incarnation != old.incarnation:
        return "replaced"
    same = all(getattr(command, field) == getattr(old, field) for field in DESCRIPTION_FIELDS)
    return "unchanged" if same else "updated"


def _registration(
    command: RegisterNode, state: NodeState, generation: int, index: int, created_ms: int
) -> Registration:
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
        cpus=command.cpus,
        pool=command.pool,
        bridge=command.bridge,
        created_ms=created_ms,
    )


def _unreported_adoptions(store: StateStore, slot: int) -> dict[int, None]:
    """Return the adopted attempts that a reboot need not have ended: a fork may have started them after it."""
    rows, attempts = store.nodes.rows[slot], store.attempts
    return {row: None for row, epoch in rows.items() if is_provisional(epoch) and attempts.sequence[row] == NONE}


def _end_attempts(
    store: StateStore, slot: int, index: int, time_ms: int, end: Exit = LOST_EXIT, *, kept: Collection[int] = ()
) -> list[Change]:
    rows = sorted(store.nodes.rows[slot])  # the order decides which rows are reused, so it must survive a restart
    changes = []
    for row in rows:
        if row not in kept:
            with WorkingOn(store.job_of(row).id):
                changes.append(store.end(row, end, index=index, time_ms=time_ms))
    assert len(store.nodes.rows[slot]) == len(kept), "nothing else is left there"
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
        "address": entry.address,
        "state": entry.display_state,
        **({"subnet": entry.subnet} if entry.subnet else {}),
        **({"numa_memory": list(entry.cpus.memory_bytes)} if entry.cpus.memory_bytes else {}),
    }
    return "node", fields
