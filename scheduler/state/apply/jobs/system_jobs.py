"""Keep one allocation of each system job on every eligible node.

Each allocation is pinned to a node (`JobRecord.system_slots`). When a node loses its allocation, the ordinal becomes
vacant, so the other nodes are not disturbed. A node that becomes eligible again while its copy is still live gets the
same ordinal back. An allocation of a system job never has two live attempts, so a node never has two live copies.
Vacant ordinals keep their ended attempts, so that attempt numbers are not reused.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from scheduler.engine.rules import selectors
from scheduler.engine.rules.taints import untolerated
from scheduler.model.types import ALL_POOLS
from scheduler.state.blame import WorkingOn
from scheduler.state.holds import NOMINATED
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
    """Give the job an allocation on each given node that should have one, and stop it on the other given nodes."""
    nodes, terms, pins = store.nodes, job.spec.rules.node_terms, list(job.system_slots)
    topology = nodes.topology()
    affinity = topology.cached_mask(terms, lambda: selectors.required_node_affinity(terms, nodes.names, topology))
    vacant = (ordinal for ordinal, slot in enumerate(job.system_slots) if slot == NONE)
    unused = (ordinal for ordinal in vacant if not store.is_live(job.newest_row(ordinal)))
    changed = []
    for slot in slots:
        wanted = bool(affinity[slot]) and _belongs_on(store, job, slot)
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


def _belongs_on(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Return whether the job should have a copy on the node, apart from node affinity.

    An existing copy stays on a node that is cordoned, lost or tainted. NoExecute taints evict it like any other.
    """
    entry, spec = store.nodes.entries[slot], job.spec
    if slot in store.nodes.removed or spec.pool not in (entry.pool, ALL_POOLS):
        return False
    for label in spec.node_selector:
        if slot not in store.nodes.label_index.labels.get(label, ()):
            return False
    if entry.is_schedulable and not ((taints := entry.all_taints()) and untolerated(spec.tolerations, taints)):
        return True
    row = job.newest_row(job.ordinal_on.get(slot, NONE))
    if not store.is_live(row) or store.attempts.stop_index[row]:
        return False
    # Log shippers and similar jobs serve the other workloads, so a drain stops them last.
    return slot not in store.nodes.draining or any(not store.job_of(row).is_system for row in store.nodes.rows[slot])


def _ordinal_of_live_copy(store: StateStore, job: JobRecord, slot: int) -> int:
    """Return the ordinal of the job's live attempt on the node, or `NONE`."""
    attempts, rows = store.attempts, store.nodes.rows[slot] if slot in job.per_node else ()
    return next((attempts.ordinal[row] for row in rows if attempts.job[row] == job.number), NONE)
