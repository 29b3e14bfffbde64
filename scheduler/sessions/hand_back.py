"""Decide whether a node should hand a failing attempt back, so that another node can try it.

A new attempt on the same node would gain nothing. So a crash loop stays where it is until another node has room. A node
on which the allocation has failed recently does not count, or it would move back and forth and lose its ``emptyDir``
volumes each time. Only an allocation without such volumes may also leave to wait for a node that is busy with batch
work, if staying could fail its job.

The answer is not replicated, and reserves nothing. If the other node fills up meanwhile, the next attempt returns to
the same node and takes the volumes over.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from weakref import WeakKeyDictionary

import numpy as np
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.engine.rules.domain_counts import combined_mask
from scheduler.engine.rules.selectors import Mask
from scheduler.model.containers.task import has_empty_dir
from scheduler.model.lifecycle import CRASH_LOOP_EXITS
from scheduler.state.apply.placement.reservation import excluded_nodes
from scheduler.state.cluster_state import ClusterState
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import request_for

HELD_NODES_MAX: Final = 16
"""How many nodes are examined for what their holds leave free."""
REUSE_MS: Final = 1_000
JOBS_MAX: Final = 256


class _RecentRoom:
    """Where jobs had room a moment ago. Thousands of a job's allocations may crash in the same second."""

    def __init__(self, state: ClusterState, absent: Sequence[str]) -> None:
        # Scorers are not needed, and must not keep the store alive as a key of `_recent_room`.
        self.view = replace(state.cluster_view(absent), scorers=())
        self._generations = list(self.view.generations)
        self._time_ms = state.store.command_time_ms
        self._masks: dict[tuple[int, ...], tuple[Mask, Mask]] = {}

    def is_usable(self, store: StateStore) -> bool:
        # Parts of the view follow the state, and must still match its arrays.
        has_same_nodes = self.view.topology is store.nodes.topology() and self._generations == self.view.generations
        is_recent = abs(store.command_time_ms - self._time_ms) < REUSE_MS
        return has_same_nodes and is_recent and len(self._masks) < JOBS_MAX

    def nodes_for(self, job: JobRecord) -> tuple[Mask, Mask]:
        """Return (the nodes that suit the job, those that also have room). Both ignore pod affinity and spread."""
        key, view = (job.number, job.version, job.revision_start), self.view
        if key not in self._masks:
            request = request_for(job, view.resources)
            masks = filters.node_masks(view, request, view.used)
            masks += [filters.cpus_free(view, request.exclusive_cpus), filters.numa_aligned(view, request)]
            suitable = np.logical_and.reduce([view.present, *filters.static_masks(view, request)])
            self._masks[key] = suitable, np.logical_and.reduce(masks)
        return self._masks[key]


_recent_room: Final[WeakKeyDictionary[StateStore, _RecentRoom]] = WeakKeyDictionary()
"""All sessions of a replica share one."""


def wants_back(state: ClusterState, row: int, absent: Sequence[str]) -> bool:
    """Return `Assignment.hand_back` for a live attempt. For a crash loop, this filters all nodes."""
    store = state.store
    attempts = store.attempts
    if not attempts.awaits_restart(row):
        return False
    job = store.revisions.record(store.job_of(row), attempts.ordinal[row])
    if job.progress.closed:  # a work queue that starts nothing more
        return True
    if job.is_pinned:
        return False
    if job.quarantine or store.namespaces.shortfalls(job.namespace, job.usage, count=0):
        return False  # no replacement would be placed, not even on this node
    # Once a pod has started, a sidecar's exits do not move it. They never count as failures.
    failing = [status for status in attempts.containers[row] if status.failures or not attempts.started_ms[row]]
    crashes_here = max((min(status.streak, status.restarts + 1) for status in failing), default=0)
    failures = attempts.failures[row] + sum(status.failures for status in failing)
    is_last_retry = crashes_here > 1 and 0 < failures == job.spec.backoff_limit
    is_urgent = is_last_retry or store.failures.suspects_node(job, attempts.node[row])
    if not is_urgent and crashes_here < CRASH_LOOP_EXITS:
        return False
    return _has_other_node(state, row, absent, may_wait=is_urgent and not has_empty_dir(job.spec.workload.task))


def _has_other_node(state: ClusterState, row: int, absent: Sequence[str], *, may_wait: bool) -> bool:
    """Return whether another node can take the allocation now or, if it `may_wait`, after its batch work."""
    store = state.store
    own_slot, ordinal = store.attempts.node[row], store.attempts.ordinal[row]
    job = store.revisions.record(store.job_of(row), ordinal)
    room = _recent_room.get(store)
    if room is None or not room.is_usable(store):
        room = _recent_room[store] = _RecentRoom(state, absent)
    suitable, has_room = room.nodes_for(job)
    with store.jobs.workloads.without(store.group_of(row), own_slot):
        for domain_filters in filters.workload_filters(room.view, request_for(job, room.view.resources, ordinal)):
            suitable = suitable & combined_mask(domain_filters, len(suitable))
    if _fits_elsewhere(store, job, row, suitable & has_room):
        return True
    return may_wait and own_slot in excluded_nodes(store, job, np.flatnonzero(~suitable).tolist())


def _fits_elsewhere(store: StateStore, job: JobRecord, row: int, fits: Mask) -> bool:
    """Return whether a node in `fits` has no recent failures of the allocation, and room beside its holds."""
    own_slot, ordinal = store.attempts.node[row], store.attempts.ordinal[row]
    tried = [record.slot for record in store.failures.of(job) if ordinal in record.ordinals]
    fits[[own_slot, *tried, *store.failures.repeated(job)]] = False
    held = [slot for slot in sorted(store.holds.on) if fits[slot]]
    if np.count_nonzero(fits) > len(held):
        return True
    left = (store.precedence.available_to(job, ordinal, slot, store.command_time_ms) for slot in held[:HELD_NODES_MAX])
    return any(free.check(job) is None for free in left)
