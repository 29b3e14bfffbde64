"""Keep one allocation of each system job on every eligible node.

Each allocation is pinned to a node (`JobRecord.system_slots`). When a node loses its allocation, the ordinal becomes
vacant, so the other nodes are not disturbed. A node that becomes eligible again while its copy is still live gets the
same ordinal back. An allocation of a system job never has two live attempts, so a node never has two live copies.
Vacant ordinals keep their ended attempts, so that attempt numbers are not reused.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from scheduler.engine.rules import selectors, taints
from scheduler.engine.rules.selectors import Mask
from scheduler.model.types import ResolvedJob
from scheduler.state.capacity.holds import NOMINATED
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_LIVE, NONE
from scheduler.state.tables.jobs import JobRecord


def changed_nodes(store: StateStore, index: int, *, attempts_only: bool) -> list[int]:
    """Return the nodes that system jobs must follow after the command at a log index.

    A command that changes `attempts_only` cannot affect a schedulable node without taints.
    """
    slots, entries = sorted(store.nodes.slots_changed_since(index - 1)), store.nodes.entries
    if attempts_only:
        return [slot for slot in slots if not entries[slot].is_schedulable or entries[slot].all_taints()]
    return slots


def follow_nodes(store: StateStore, job: JobRecord, slots: Iterable[int], index: int) -> None:
    """Give the job an allocation on each given node that should have one, and stop it on the other given nodes.

    A rollout is *stranded* if the job has sufficient resources on none of the nodes that its new revision selects,
    perhaps by a mistake. The job then keeps its old nodes as well, so the first replacement finds no room and the
    rollout stalls. It also gets the nodes that its stable revision accepts. Otherwise each drain would cost it a copy
    for good.
    """
    pins, selected = list(job.system_slots), selected_nodes(store, job.spec)
    is_stranded, fallback = False, None
    if job.rollout.is_active:
        is_stranded = not any(_has_place(store, job, slot) for slot in open_nodes(store, job))
        stable = store.jobs.active_specs(job)[-1]
        if is_stranded and stable.full_kind == job.spec.full_kind:
            fallback = stable
        # Being stranded, or no longer, changes which nodes it wants, although these nodes have not changed.
        old_nodes = np.flatnonzero(selected_nodes(store, fallback) & ~selected).tolist() if fallback else ()
        slots = dict.fromkeys([*slots, *(job.ordinal_on if excluded_nodes(store, job) else ()), *old_nodes])
    vacant = (ordinal for ordinal, slot in enumerate(job.system_slots) if slot == NONE)
    unused = (ordinal for ordinal in vacant if not store.is_live(job.newest_row(ordinal)))
    changed = []
    for slot in slots:
        wanted = bool(selected[slot]) and _belongs_on(store, job, slot)
        if is_stranded and slot in job.ordinal_on:
            wanted = not _must_leave(store, slot)
        elif fallback is not None and not wanted:
            wanted = bool(selected_nodes(store, fallback)[slot]) and _accepts(store, fallback, slot)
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


def excluded_nodes(store: StateStore, job: JobRecord) -> list[int]:
    """Return the job's nodes that its current revision does not select."""
    slots = np.fromiter(job.ordinal_on, dtype=np.int64, count=len(job.ordinal_on))
    excluded: list[int] = slots[~selected_nodes(store, job.spec)[slots]].tolist()
    return excluded


def open_nodes(store: StateStore, job: JobRecord) -> Iterator[int]:
    """Yield the job's nodes that would take a new copy of its current revision."""
    selected = selected_nodes(store, job.spec)
    return (slot for slot in job.ordinal_on if selected[slot] and _accepts(store, job.spec, slot))


def _has_place(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Return whether the job's allocation on a node has a live attempt or placeholder that meets its requests."""
    ordinal, retention = job.ordinal_on[slot], store.retention
    return retention.is_sufficient(job, ordinal, slot) and retention.matches(store.revisions.record(job, ordinal), slot)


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
    ordinal = job.ordinal_on.get(slot, NONE)
    if ordinal != NONE and not store.nodes.entries[slot].lost_index and store.retention.suits(job, slot):
        return True  # the node has only registered again, and the allocation must keep its place and its quota
    row = job.newest_row(ordinal)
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
