"""Keep one allocation of each system job on every eligible node.

Each allocation is pinned to a node (`JobRecord.system_slots`). When a node loses its allocation, the ordinal becomes
vacant, so the other nodes are not disturbed. A node that becomes eligible again while its copy is still live gets the
same ordinal back. An allocation of a system job never has two live attempts, so a node never has two live copies.
Vacant ordinals keep their ended attempts, so that attempt numbers are not reused.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from scheduler.engine.rules import selectors, taints
from scheduler.engine.rules.selectors import Mask
from scheduler.model.types import ResolvedJob
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.holds import NOMINATED
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_LIVE, NONE
from scheduler.state.tables.jobs import JobRecord


def follow_changed_nodes(store: StateStore, index: int, *, attempts_only: bool) -> bool:
    """Update all system jobs for the nodes that the command at `index` changed.

    Args:
        store: The state.
        index: The command's log index.
        attempts_only: The command changed only attempts, which cannot affect a schedulable node without taints.

    Returns:
        Whether any system job may have changed.
    """
    slots = sorted(store.nodes.slots_changed_since(index - 1))
    if attempts_only:
        entries = store.nodes.entries
        slots = [slot for slot in slots if not entries[slot].is_schedulable or entries[slot].all_taints()]
    for number in sorted(store.jobs.system) if slots else ():
        job = store.jobs.by_number[number]
        with WorkingOn(job.id):
            follow_nodes(store, job, slots, index)
    return bool(slots) or not attempts_only


def follow_nodes(store: StateStore, job: JobRecord, slots: Iterable[int], index: int) -> None:
    """Give the job an allocation on each given node that should have one, and stop it on the other given nodes.

    If a rollout's revision could start on no node at all, that is probably a mistake. The job then keeps its nodes, so
    the first replacement finds no place and the rollout stalls. It also gets the nodes that its stable revision
    accepts. Otherwise each drain would cost it a copy for good.
    """
    pins, selected = list(job.system_slots), selected_nodes(store, job.spec)
    is_stranded, fallback = False, None
    if job.rollout.is_active:
        is_stranded = not any(_accepts(store, job.spec, slot) for slot in np.flatnonzero(selected).tolist())
        kept = np.array(list(job.ordinal_on), dtype=np.int64)
        slots = dict.fromkeys([*slots, *kept[~selected[kept]].tolist()])  # it may have been stranded until now
        stable = store.jobs.active_specs(job)[-1]
        if is_stranded and stable.full_kind == job.spec.full_kind:
            fallback = stable
    vacant = (ordinal for ordinal, slot in enumerate(job.system_slots) if slot == NONE)
    unused = (ordinal for ordinal in vacant if not store.is_live(job.newest_row(ordinal)))
    changed = []
    for slot in slots:
        if fallback is not None and slot not in job.ordinal_on:
            wanted = bool(selected_nodes(store, fallback)[slot]) and _accepts(store, fallback, slot)
        elif is_stranded:
            wanted = slot in job.ordinal_on and not _must_leave(store, slot)
        else:
            wanted = bool(selected[slot]) and _belongs_on(store, job, slot)
        if wanted == (slot in job.ordinal_on):
            continue
        ordinal = _ordinal_of_live_copy(store, job, slot) if wanted else job.ordinal_on[slot]
        if ordinal == NONE:
            ordinal = next(unused, len(pins))
        pins[ordinal : ordinal + 1] = [slot if wanted else NONE]
        changed.append(ordinal)
    if not changed:
        return
    job.system_slots = tuple(pins)
    job.put(job.spec)
    store.jobs.save(job)
    store.jobs.unblock_events += 1
    ordinals = np.array(list(dict.fromkeys(changed)), dtype=np.int64)
    rows = job.newest[ordinals]
    rows = rows[rows != NONE]
    rows = rows[IS_LIVE[store.attempts.states(rows)]]
    store.attempts.note_cause(rows.tolist(), "its node was drained or no longer matched the job")
    store.order_stop_rows(rows, index)
    store.holds.release(job, NOMINATED, ordinals=dict.fromkeys(changed))
    store.update_pending_many(job, ordinals)


def selected_nodes(store: StateStore, spec: ResolvedJob) -> Mask:
    """Return the nodes that match the pool, the nodeSelector and the node affinity of a revision."""
    nodes, terms, labels = store.nodes, spec.rules.node_terms, store.nodes.label_index.labels
    topology = nodes.topology()

    def matching() -> Mask:
        in_pool = taints.in_pool(spec.pool, labels, len(nodes))
        affinity = selectors.required_node_affinity(terms, nodes.names, topology)
        return in_pool & taints.selector_mask(spec.node_selector, labels, len(nodes)) & affinity

    return topology.cached_mask((spec.pool, spec.node_selector, terms), matching)


def _accepts(store: StateStore, spec: ResolvedJob, slot: int) -> bool:
    """Return whether a selected node would take a new copy of a revision."""
    entry = store.nodes.entries[slot]
    is_open = entry.is_schedulable and slot not in store.nodes.removed
    return is_open and not taints.untolerated(spec.tolerations, entry.all_taints())


def _belongs_on(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Return whether the job should have a copy on a selected node.

    An existing copy stays on a node that is cordoned, lost or tainted. NoExecute taints evict it like any other.
    """
    if _accepts(store, job.spec, slot):
        return True
    row = job.newest_row(job.ordinal_on.get(slot, NONE))
    return store.is_live(row) and not store.attempts.stop_index[row] and not _must_leave(store, slot)


def _must_leave(store: StateStore, slot: int) -> bool:
    """Return whether a node is removed or drained. System jobs serve the other workloads, so they leave last."""
    if slot not in store.nodes.draining:
        return slot in store.nodes.removed
    return all(store.job_of(row).is_system for row in store.nodes.rows[slot])


def _ordinal_of_live_copy(store: StateStore, job: JobRecord, slot: int) -> int:
    """Return the ordinal of the job's live attempt on the node, or `NONE`."""
    attempts, rows = store.attempts, store.nodes.rows[slot] if slot in job.per_node else ()
    return next((attempts.ordinal[row] for row in rows if attempts.job[row] == job.number), NONE)
