"""Apply SetNodeLabels, SetNodeTaints and Evict.

Labels and taints come from the agent's registration or from an operator. The operator's survive registrations and take
precedence. Any change raises the node's generation, so older plans are rejected.

As in Kubernetes, a NoExecute taint evicts the allocations that do not tolerate it. `tolerationSeconds` counts from the
committed time of the taint or of the placement, whichever is later, so it survives a leader change.

The `OUT_OF_SERVICE` taint declares that a lost node's machine is off. Its allocations are replaced, and stopped if the
node returns anyway.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.commands import SetNodeLabels, SetNodeTaints
from scheduler.model import LABELS_MAX, OUT_OF_SERVICE, TAINTS_MAX, TaintEffect
from scheduler.state.books import StateStore
from scheduler.state.evicting import evict, labels_taints_event, with_taint_times
from scheduler.state.nodes import NODE_LABEL, Registration
from scheduler.state.results import NodeResult


def set_labels(store: StateStore, index: int, command: SetNodeLabels) -> NodeResult:
    """Add or remove an operator's labels."""
    entry = store.nodes.entry(command.node)
    if entry is None:
        return no_such_node(index, command.node)
    given = {key: value for key, value in entry.given_labels.items() if key not in command.remove}
    given.update(command.put)
    for key in command.remove:
        if key in entry.labels and key not in entry.given_labels:
            return _rejected(index, command.node, f"label {key} comes from the agent's configuration", "agent.labels")
    if NODE_LABEL in given:
        return _rejected(index, command.node, f"{NODE_LABEL} is the node's own name", "another key")
    if len(given) > LABELS_MAX:
        return _rejected(index, command.node, f"a node has at most {LABELS_MAX} given labels", "fewer labels")
    return _update_node(
        store,
        index,
        command.time_ms,
        entry,
        replace(entry, given_labels=dict(sorted(given.items()))),
        "labelled" if command.put else "unlabelled",
    )


def set_taints(store: StateStore, index: int, command: SetNodeTaints) -> NodeResult:
    """Add or remove an operator's taints, and evict the allocations that do not tolerate a NoExecute taint."""
    entry = store.nodes.entry(command.node)
    if entry is None:
        return no_such_node(index, command.node)
    given = {(taint.key, taint.effect.value): taint for taint in entry.given_taints}
    own = [(taint.key, taint.effect.value) for taint in entry.taints]
    for key, effect in command.remove:
        names = [name for name in given if _matches(name, key, effect)]
        if not names and any(_matches(name, key, effect) for name in own):
            return _rejected(index, command.node, f"taint {key} comes from the agent's configuration", "agent.taints")
        for name in names:
            del given[name]
    off = [taint for taint in command.put if taint.key == OUT_OF_SERVICE]
    if any(taint.effect is not TaintEffect.NO_EXECUTE for taint in off):
        return _rejected(index, command.node, f"{OUT_OF_SERVICE} evicts nothing with that effect", "NoExecute")
    if off and not entry.lost_index:
        return NodeResult(
            index=index, node=entry.node, code="node-not-lost", message=f"{entry.node} is not lost, and may run work",
            hint=f"switch its machine off first; to empty a reachable node: skerry node drain {entry.node}",
        )  # fmt: skip
    given.update({(taint.key, taint.effect.value): taint for taint in command.put})
    if len(given) > TAINTS_MAX:
        return _rejected(index, command.node, f"a node has at most {TAINTS_MAX} given taints", "fewer taints")
    changed = replace(entry, given_taints=tuple(given[name] for name in sorted(given)))
    return _update_node(store, index, command.time_ms, entry, changed, "tainted" if command.put else "untainted")


def _update_node(
    store: StateStore, index: int, time_ms: int, entry: Registration, changed: Registration, outcome: str
) -> NodeResult:
    if changed == entry:
        return NodeResult(index=index, node=entry.node, generation=entry.generation, outcome="unchanged")
    slot = store.nodes.slot_of[entry.node]
    changed = replace(with_taint_times(store, entry, changed, time_ms), generation=entry.generation + 1)
    store.nodes.put(slot, changed)
    store.nodes.touch(slot, index)
    event = labels_taints_event(changed, index, time_ms, evict(store, slot, index))
    return NodeResult(index=index, node=entry.node, generation=changed.generation, outcome=outcome, changes=(event,))


def _matches(name: tuple[str, str], key: str, effect: str) -> bool:
    return name[0] == key and effect in ("", name[1])


def no_such_node(index: int, node: str) -> NodeResult:
    """Return the error result for an unregistered node."""
    return NodeResult(
        index=index, node=node, code="no-such-node", message=f"there is no node {node}", hint="see `skerry node ls`"
    )


def _rejected(index: int, node: str, message: str, instead: str) -> NodeResult:
    return NodeResult(index=index, node=node, code="bad-node-mark", message=message, hint=f"use {instead} instead")
