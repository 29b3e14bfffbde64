from __future__ import annotations

from msgspec.structs import replace

from scheduler.commands import Loss, NodeSettled, NodesLost, RegisterNode
from scheduler.dimensions import capacity_fields
from scheduler.lifecycle import AttemptEvent, next_state
from scheduler.model import AllocationState
from scheduler.state.allocations import NONE
from scheduler.state.books import StateStore
from scheduler.state.nodes import Registration
from scheduler.state.results import Change, LossResult, NodeResult


def mark_lost(store: StateStore, index: int, command: NodesLost) -> LossResult:
    """Apply NodesLost. A node that has registered again in the meantime is rejected individually."""
    lost: list[str] = []
    refused: list[tuple[str, str]] = []
    changes: list[Change] = []
    for loss in command.losses:
        entry = store.nodes.entry(loss.node)
        code = _check_loss(entry, loss)
        if code or entry is None:
            refused.append((loss.node, code))
            continue
        lost.append(loss.node)
        changes.append(_mark_node_lost(store, entry, index, command.declared_by, loss.silent_ms))
    return LossResult(index=index, lost=tuple(lost), refused=tuple(refused), changes=tuple(changes))


def settle(store: StateStore, index: int, command: NodeSettled) -> NodeResult:
    """Apply NodeSettled: the previous incarnation's lease has expired, so the node may get work."""
    entry = store.nodes.entry(command.node)
    if entry is None or entry.registered_index != command.registered_index or entry.settled:
        code = "no-such-node" if entry is None else "node-changed"
        return NodeResult(index=index, node=command.node, code=code, message=f"{command.node} is not waiting for it")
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
    """Return whether the previous incarnation's lease no longer matters.

    That is the case if the node was declared lost or has no workload that depends on a lease.
    """
    if outcome == "replaced" and not old.lost_index:
        return stop_grace_s(store, slot) is None
    return old.settled or old.lost_index > 0 or outcome == "rebooted"


def reset_attempts(store: StateStore, slot: int) -> None:
    """Reset the attempts of a returned node, which must report each of them again."""
    attempts = store.attempts
    for row in sorted(store.nodes.rows[slot]):
        attempts.sequence[row] = NONE
        attempts.lost_index[row] = 0
        if attempts.state(row) is AllocationState.UNKNOWN:
            store.update_pending(store.job_of(row), attempts.ordinal[row])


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
        after = next_state(attempts.state(row), AttemptEvent.NODE_LOST)
        assert after is not None, "only live attempts are on a node"
        attempts.set_state(row, after)
        attempts.sequence[row] = NONE  # not needed, but the value is part of the state digest
        attempts.lost_index[row] = index
        store.update_pending(store.job_of(row), attempts.ordinal[row])
    return "node", {
        "do": "lost", "index": index, "node": entry.node, "incarnation": entry.incarnation, "state": "lost",
        "by": by, "silent_ms": silent_ms, "unknown": len(rows),
        "capacity": capacity_fields(entry.capacity),
    }  # fmt: skip
