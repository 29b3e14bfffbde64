from __future__ import annotations

from typing import Final

import numpy as np

from scheduler.dimensions import RESOURCES
from scheduler.engine import filters
from scheduler.engine.filters import FITS, Verdicts
from scheduler.engine.making_room import passing_without
from scheduler.engine.world import PlacementRequest, ClusterView
from scheduler.state.jobs import JobRecord
from scheduler.state.state import FSM

BUDGETS_NAMED: Final = 4


def describe_blocking_budgets(
    state: FSM, job: JobRecord, world: ClusterView, request: PlacementRequest, verdicts: Verdicts
) -> str:
    """Describe the disruption budgets that keep a job from preempting others, or return "" if they are not the cause.

    Args:
        state: The applied state.
        job: The pending job.
        world: The cluster snapshot.
        request: The request of the unschedulable allocation or gang member.
        verdicts: The first failing filter of each node.
    """
    store, count, priority = state.store, len(world), job.spec.priority
    wanted = job.pending.ready_count() if job.spec.gang else 1
    held = store.budgets.protected_below(priority, anywhere=wanted > 1)
    levels = list(store.nodes.by_priority.below(priority, count))
    if held is None or not levels or job.spec.preemption == "Never":
        return ""
    _, freed = levels[-1]
    names = filters.filter_names(request)
    eligible = np.isin(
        verdicts, [FITS, *(names.index(name) for name in (*RESOURCES, *filters.WORKLOAD_FILTERS) if name in names)]
    )
    # How many allocations fit on each node if all lower priorities are preempted, and if budgets are respected.
    ignoring_budgets = np.where(eligible, wanted, 0)
    within_budgets = ignoring_budgets.copy()
    for sieve in [sieve for sieves in filters.workload_filters(world, request) for sieve in sieves]:
        ignoring_budgets[~passing_without(store.jobs, sieve, priority, None)] = 0
        within_budgets[~passing_without(store.jobs, sieve, priority, held)] = 0
    for resource, protected in enumerate(held.up_to(priority - 1, count)):
        if need := request.need[resource]:
            free = world.capacity[resource] - world.used[resource] + freed[resource]
            np.minimum(ignoring_budgets, np.maximum(free // need, 0), out=ignoring_budgets)
            np.minimum(within_budgets, np.maximum((free - protected) // need, 0), out=within_budgets)
    if within_budgets.sum() >= wanted or ignoring_budgets.sum() < wanted:
        return ""
    jobs = [store.jobs.by_number[number] for number in held.jobs_on(np.flatnonzero(ignoring_budgets), priority - 1)]
    descriptions = [f"{each.id} ({store.budgets.status(each)})" for each in jobs[:BUDGETS_NAMED]]
    return f"disruption budgets prevent preemption: {', '.join(descriptions)}{' …' if jobs[BUDGETS_NAMED:] else ''}"
