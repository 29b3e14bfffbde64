"""Decide whether a node should hand a failing attempt back, so that another node can try it.

A new attempt on the same node would gain nothing. So a crash loop stays where it is until another node has room. A node
on which the allocation has failed recently does not count, or it would move back and forth and lose its ``emptyDir``
volumes each time.

The answer is not replicated, and reserves nothing. If the other node fills up meanwhile, the next attempt returns to
the same node and takes the volumes over.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from scheduler.engine import filters
from scheduler.model.lifecycle import CRASH_LOOP_EXITS
from scheduler.state.apply.placement.reservation import excluded_nodes
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import cluster_view, request_for

HELD_NODES_MAX: Final = 16
"""How many nodes are examined for what their holds leave free."""


def wants_back(store: StateStore, row: int) -> bool:
    """Return `Assignment.hand_back` for a live attempt. For a crash loop, this filters all nodes."""
    attempts, job = store.attempts, store.job_of(row)
    if not attempts.awaits_restart(row):
        return False
    if job.progress.closed:  # a work queue that starts nothing more
        return True
    if job.is_pinned:
        return False
    # Once a pod has started, a sidecar's exits do not move it. They never count as failures.
    failing = [status for status in attempts.containers[row] if status.failures or not attempts.started_ms[row]]
    crashes_here = max((min(status.streak, status.restarts + 1) for status in failing), default=0)
    failures = attempts.failures[row] + sum(status.failures for status in failing)
    is_last_retry = crashes_here > 1 and 0 < failures == job.spec.backoff_limit
    slot = attempts.node[row]
    if is_last_retry or store.failures.suspects_node(job, slot):
        # Staying could fail the job, so a node that has room only after its batch work is worth the wait.
        return _fits_elsewhere(store, job, row) or slot in excluded_nodes(store, job)
    return crashes_here >= CRASH_LOOP_EXITS and _fits_elsewhere(store, job, row)


def _fits_elsewhere(store: StateStore, job: JobRecord, row: int) -> bool:
    """Return whether a node without recent failures of the allocation could take it now."""
    own_slot, ordinal = store.attempts.node[row], store.attempts.ordinal[row]
    view = cluster_view(store, ())
    with store.jobs.workloads.without(job.id, own_slot):
        fits = filters.verdicts(view, request_for(job, view.resources, ordinal), view.used) == filters.FITS
    tried = [record.slot for record in store.failures.of(job) if ordinal in record.ordinals]
    fits[[own_slot, *tried, *store.failures.repeated(job)]] = False
    held = [slot for slot in sorted(store.holds.on) if fits[slot]]
    if np.count_nonzero(fits) > len(held):
        return True
    left = (store.holds.available_to(job, ordinal, slot, store.command_time_ms) for slot in held[:HELD_NODES_MAX])
    return any(free.check(job) is None for free in left)
