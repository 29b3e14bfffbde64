"""Check capacity and victims at apply, and commit preemptions.

A planner chooses the victims (`scheduler.planner.preemption`). Apply checks them again, orders them to stop and
*nominates* the node for the allocation, like Kubernetes' `nominatedNodeName`. The nomination is a hold
(`scheduler.state.capacity`), so equal and lower priorities cannot take the capacity. Once the victims have exited, a
second plan places the allocation.

Placing it in the same entry would be simpler, but would overfill the node: a victim runs until its grace period ends,
or longer if its node is cut off. Stopping the victims without a nomination would let other jobs take their capacity,
and the job would preempt again.
"""

from __future__ import annotations

import numpy as np

from scheduler.model.commands import Placement
from scheduler.model.types import AllocationState
from scheduler.state.capacity.free import FreeCapacity
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

Rejection = tuple[str, str]
"""(code, reason)."""


def available_for(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, now_ms: int, count: int = 1
) -> FreeCapacity:
    """Return what is free on a node for a placement, or `count` of a gang, once the victims have exited."""
    victims = None if placement.victims is None else victims_of(store, placement)
    slot = store.nodes.slot_of[placement.node]
    return store.precedence.available_to(job, ordinal, slot, now_ms, victims=victims, count=count)


def check_capacity(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, now_ms: int, others: int = 0
) -> Rejection | None:
    """Check amounts, GPUs, exclusive CPUs and ports for one allocation and `others` more of its gang."""
    capacities, slot = store.nodes.capacities, store.nodes.slot_of[placement.node]
    needs_more = others or job.ports or job.spec.gpu_thousandths or job.exclusive_cpus or job.need.extended
    is_simple = not needs_more and slot not in store.holds.on
    if is_simple and capacities.fits(slot, store.nodes.vector(job.need), capacities.allocated[slot]):
        return None  # the usual case needs no working copy of the node's capacity
    return available_for(store, job, ordinal, placement, now_ms, others + 1).check(job, others + 1)


def check_victims(store: StateStore, job: JobRecord, placement: Placement) -> Rejection | None:
    """Check that the job may preempt the placement's victims."""
    if placement.victims is None:
        return None
    if job.spec.preemption == "Never" and (placement.victims or not job.replaces):
        return "may-not-preempt", "the job's preemptionPolicy is Never"
    slot, attempts = store.nodes.slot_of[placement.node], store.attempts
    for (allocation, epoch), row in zip(placement.victims, victims_of(store, placement), strict=True):
        if not store.is_live(row) or attempts.node[row] != slot:
            return "no-such-victim", f"{allocation} of epoch {epoch} is no longer on the node"
        ends = attempts.effective_state(row) is AllocationState.STOPPING
        if not ends and attempts.priority[row] >= job.spec.priority:
            return "victim-too-important", f"{allocation} does not have a lower priority than the job"
    return check_budgets(store, placement)


def check_budgets(store: StateStore, *placements: Placement) -> Rejection | None:
    """Check disruption budgets, which other plans may have used up in the meantime."""
    violation = store.budgets.violation(
        dict.fromkeys(row for placement in placements for row in victims_of(store, placement))
    )
    return ("budget-used-up", violation) if violation else None


def nominate(store: StateStore, job: JobRecord, ordinal: int, placement: Placement, index: int) -> Change:
    """Stop the victims and nominate the node. The caller has checked every rule."""
    rows = victims_of(store, placement)
    # the others are stopping already
    names = [store.allocation_of(row) for row in rows if not store.attempts.stop_index[row]]
    store.attempts.note_cause(rows, f"it was preempted by {placement.allocation} (priority {job.spec.priority})")
    # Any job may wait for a stopping attempt, but only a more important one may hasten a deferred stop.
    deferred, priority = store.attempts.deferred_ms, job.spec.priority
    stopped = [row for row in rows if row not in deferred or store.job_of(row).spec.priority < priority]
    store.order_stop_rows(np.array(stopped, dtype=np.int64), index)
    store.holds.nominate(job, ordinal, store.nodes.slot_of[placement.node])
    return "preempt", {
        "index": index,
        "job": job.id,
        "allocation": placement.allocation,
        "node": placement.node,
        "victims": names,
    }


def victims_of(store: StateStore, placement: Placement) -> list[int]:
    """Return the rows of the placement's victims."""
    return [store.find(allocation, epoch) for allocation, epoch in placement.victims or ()]
