from __future__ import annotations

from typing import Final

import numpy as np

from scheduler.dimensions import RESOURCES
from scheduler.engine import filters
from scheduler.engine.filters import FITS, Verdicts
from scheduler.engine.making_room import passing_without
from scheduler.engine.world import PlacementRequest, World
from scheduler.state.jobs import JobRecord
from scheduler.state.state import State

NAMED: Final = 4


def in_the_way(state: State, job: JobRecord, world: World, request: PlacementRequest, verdicts: Verdicts) -> str:
    """Describe the disruption budgets that keep a job from preempting others, or return "" if they are not the cause.

    Args:
        state: The applied state.
        job: The pending job.
        world: The cluster snapshot.
        request: The request of the unschedulable allocation or gang member.
        verdicts: The first failing filter of each node.
    """
    books, count, priority = state.books, len(world), job.spec.priority
    wanted = job.waiting.ready_count() if job.spec.gang else 1
    held = books.budgets.held_back(priority, anywhere=wanted > 1)
    levels = list(books.nodes.levels.below(priority, count))
    if held is None or not levels or job.spec.preemption == "Never":
        return ""
    _, freed = levels[-1]
    names = filters.filters_of(request)
    may = np.isin(verdicts, [FITS, *(names.index(name) for name in (*RESOURCES, *filters.BETWEEN) if name in names)])
    # How many allocations fit on each node if all lower priorities are preempted, and if budgets are respected.
    without = np.where(may, wanted, 0)
    beside = without.copy()
    for sieve in [sieve for sieves in filters.between_workloads(world, request) for sieve in sieves]:
        without[~passing_without(books.jobs, sieve, priority, None)] = 0
        beside[~passing_without(books.jobs, sieve, priority, held)] = 0
    for resource, stays in enumerate(held.up_to(priority - 1, count)):
        if need := request.need[resource]:
            room = world.capacity[resource] - world.used[resource] + freed[resource]
            np.minimum(without, np.maximum(room // need, 0), out=without)
            np.minimum(beside, np.maximum((room - stays) // need, 0), out=beside)
    if beside.sum() >= wanted or without.sum() < wanted:
        return ""
    jobs = [books.jobs.by_number[number] for number in held.jobs_on(np.flatnonzero(without), priority - 1)]
    told = [f"{each.id} ({books.budgets.standing(each)})" for each in jobs[:NAMED]]
    return f"disruption budgets prevent preemption: {', '.join(told)}{' …' if jobs[NAMED:] else ''}"
