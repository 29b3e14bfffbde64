"""Apply SetNodeLabels, SetNodeTaints, SetNodeImages and Evict.

Labels and taints come from the agent's registration or from an operator. The operator's survive registrations and take
precedence. Changing either raises the node's generation, so older plans are rejected.

As in Kubernetes, a NoExecute taint evicts the allocations that do not tolerate it. `tolerationSeconds` counts from the
committed time of the taint or of the placement, whichever is later, so it survives a leader change.

The `OUT_OF_SERVICE` taint declares that a lost node's machine is off. Its allocations are replaced, and stopped if the
node returns anyway.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from scheduler.engine.rules.taints import is_tolerated, tolerated_s
from scheduler.model.commands import Evict, SetNodeImages, SetNodeLabels, SetNodeTaints
from scheduler.model.types import LABELS_MAX, NODE_LABEL, OUT_OF_SERVICE, TAINTS_MAX, Taint, TaintEffect, format_taint
from scheduler.state.apply.placement.surplus import send_due_stops
from scheduler.state.blame import WorkingOn
from scheduler.state.results import Change, NodeResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration


def evict_expired(store: StateStore, index: int, command: Evict) -> Result:
    """Apply Evict: stop the attempts on these nodes whose `tolerationSeconds` have run out, or whose stop is due."""
    slots = {store.nodes.slot_of[node]: None for node in command.nodes if node in store.nodes.slot_of}
    send_due_stops(store, slots, index, command.time_ms)
    changes = []
    for node in command.nodes:
        slot = store.nodes.slot_of.get(node)
        if slot is None:
            continue
        with WorkingOn(node=node):
            expired = [row for row, ms in _eviction_deadlines(store, slot) if ms <= command.time_ms]
            if expired:
                changes.append(
                    labels_taints_event(
                        store.nodes.entries[slot], index, command.time_ms, _stop(store, slot, expired, index)
                    )
                )
    return Result(index=index, changes=tuple(changes))


def evict(store: StateStore, slot: int, index: int) -> list[str]:
    """Stop the attempts that do not tolerate the node's NoExecute taints, and return their allocation ids."""
    taints = _no_execute_taints(store.nodes.entries[slot])
    if not taints:
        return []
    leaving = []
    for row in sorted(store.nodes.rows[slot]):
        job = store.job_of(row)
        with WorkingOn(job.id):
            spec = store.jobs.spec_of(job, store.attempts.version[row])
            if not all(is_tolerated(spec.tolerations, taint) for taint in taints):
                leaving.append(row)
    return _stop(store, slot, leaving, index)


def _stop(store: StateStore, slot: int, rows: list[int], index: int) -> list[str]:
    """Stop attempts so that they are replaced. Return the IDs of the allocations that were not stopping already."""
    entry = store.nodes.entries[slot]
    evicted = [store.allocation_of(row) for row in rows if not store.attempts.stop_index[row]]
    store.attempts.note_cause(rows, f"its node was tainted {', '.join(map(format_taint, _no_execute_taints(entry)))}")
    store.order_stop_rows(np.array(rows, dtype=np.int64), index)
    out_of_service = _is_out_of_service(entry)
    for row in rows:
        with WorkingOn(store.job_of(row).id):
            if out_of_service and not store.attempts.fence[row]:
                store.attempts.fence[row] = 1  # it ended when its machine was switched off
                store.jobs.touch(store.job_of(row))
            store.update_pending(store.job_of(row), store.attempts.ordinal[row])
    return evicted


def with_taint_times(store: StateStore, old: Registration, new: Registration, time_ms: int) -> Registration:
    """Return `new` with the time at which each NoExecute taint was added. New taints get `time_ms`."""
    before = {} if old.tainted_ms is UNSET else old.tainted_ms
    known = [format_taint(taint) for taint in _no_execute_taints(old)]
    added = {
        name: time_ms
        for name in map(format_taint, _no_execute_taints(new))
        if name not in known and store.jobs.with_timed_tolerations
    }
    stay = {name: before[name] for name in map(format_taint, _no_execute_taints(new)) if name in before}
    return replace(new, tainted_ms=stay | added or UNSET)


def eviction_due(store: StateStore, now_ms: int, slots: Iterable[int]) -> tuple[Evict | None, float]:
    """Return the Evict command to propose for these nodes, if any, and when the next one is due (inf for never).

    Times are Unix milliseconds.
    """
    expired, next_ms = [], inf
    for slot in slots:
        until_ms = min((ms for _, ms in _eviction_deadlines(store, slot)), default=inf)
        if until_ms <= now_ms:
            expired.append(store.nodes.names[slot])
        else:
            next_ms = min(next_ms, until_ms)
    return Evict(tuple(expired), now_ms) if expired else None, next_ms


def describe_evictions(store: StateStore, job: JobRecord, now_ms: int) -> str:
    """Describe the job's upcoming taint evictions, or return ""."""
    found = []
    for slot in store.nodes.evicting if job.number in store.jobs.with_timed_tolerations else ():
        ends = [ms for row, ms in _eviction_deadlines(store, slot) if store.attempts.job[row] == job.number]
        if ends:
            left_s = max(0, min(ends) - now_ms) / 1000
            found.append(f"{len(ends)} on {store.nodes.names[slot]}, the first in {left_s:.0f} s")
    return f"allocations will be evicted when tolerationSeconds runs out: {', '.join(found)}" if found else ""


def labels_taints_event(entry: Registration, index: int, time_ms: int, evicted: Sequence[str]) -> Change:
    """Return the trace event for a node's labels and taints and the evictions that they caused."""
    return "node", {
        "do": "marks",
        "index": index,
        "time_ms": time_ms,
        "node": entry.node,
        "incarnation": entry.incarnation,
        "labels": entry.all_labels(),
        "taints": [format_taint(taint) for taint in entry.all_taints()],
        "state": entry.state.value,
        **({"evicted": list(evicted)} if evicted else {}),
    }


def _no_execute_taints(entry: Registration) -> list[Taint]:
    return [taint for taint in entry.all_taints() if taint.effect is TaintEffect.NO_EXECUTE]


def _is_out_of_service(entry: Registration) -> bool:
    """Return whether the node is lost and an operator has tainted it as out of service."""
    return entry.lost_index > 0 and any(taint.key == OUT_OF_SERVICE for taint in _no_execute_taints(entry))


def _eviction_deadlines(store: StateStore, slot: int) -> Iterator[tuple[int, float]]:
    """Yield (row, deadline in Unix milliseconds) for the attempts that the node's taints will evict.

    Each attempt uses the tolerations of its own revision, even if the job has changed since.
    """
    entry, attempts = store.nodes.entries[slot], store.attempts
    added_ms = {} if entry.tainted_ms is UNSET else entry.tainted_ms
    taints = [(taint, added_ms.get(format_taint(taint), 0)) for taint in _no_execute_taints(entry)]
    out_of_service = _is_out_of_service(entry)
    for row in sorted(store.nodes.rows[slot]):
        # A stopping attempt on an out-of-service node still has to be fenced.
        is_stopping = attempts.stop_index[row] and (attempts.fence[row] or not out_of_service)
        if is_stopping or attempts.job[row] not in store.jobs.with_timed_tolerations or store.job_of(row).quarantine:
            continue
        with store.jobs.guard(store.job_of(row), "checking its tolerations"):
            tolerations = store.jobs.spec_of(store.job_of(row), attempts.version[row]).tolerations
            placed_ms = attempts.placed_ms[row]
            timers = ((max(since_ms, placed_ms), tolerated_s(tolerations, taint)) for taint, since_ms in taints)
            ends = (
                store.blind_time.deadline_ms(start_ms, round(1000 * length_s))
                for start_ms, length_s in timers
                if length_s < inf
            )
            until_ms = min(ends, default=inf)
        if until_ms < inf:
            yield row, until_ms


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


def set_images(store: StateStore, index: int, command: SetNodeImages) -> Result:
    """Record a node's cached images. The generation stays, because no plan becomes invalid."""
    slot = store.nodes.slot_of.get(command.node)
    if slot is None:
        return no_such_node(index, command.node)
    store.nodes.put(slot, replace(store.nodes.entries[slot], images=tuple(sorted(dict.fromkeys(command.images)))))
    return Result(index=index)


def set_taints(store: StateStore, index: int, command: SetNodeTaints) -> NodeResult:
    """Add or remove an operator's taints, and evict the allocations that do not tolerate a NoExecute taint."""
    entry = store.nodes.entry(command.node)
    if entry is None:
        return no_such_node(index, command.node)
    given = {(taint.key, taint.effect.value): taint for taint in entry.given_taints}
    from_agent = [(taint.key, taint.effect.value) for taint in entry.taints]
    for key, effect in command.remove:
        names = [name for name in given if _matches(name, key, effect)]
        if not names and any(_matches(name, key, effect) for name in from_agent):
            return _rejected(index, command.node, f"taint {key} comes from the agent's configuration", "agent.taints")
        for name in names:
            del given[name]
    # This taint asserts that the machine is powered off, so that its work may start elsewhere. On a node that is still
    # in contact, that is evidently false, and the work could run twice.
    out_of_service = [taint for taint in command.put if taint.key == OUT_OF_SERVICE]
    if any(taint.effect is not TaintEffect.NO_EXECUTE for taint in out_of_service):
        return _rejected(index, command.node, f"{OUT_OF_SERVICE} evicts nothing with that effect", "NoExecute")
    if out_of_service and not entry.lost_index:
        return NodeResult(
            index=index,
            node=entry.node,
            code="node-not-lost",
            message=f"{entry.node} is not lost, and may run work",
            hint=f"switch its machine off first; to empty a reachable node: skerry node drain {entry.node}",
        )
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
