"""Find topology domains that are large enough for a whole gang.

With pod affinity, the first member picks the domain for all. The best node for that member may be in a domain where the
others do not fit, so such domains are filtered out first.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from scheduler.engine import between, filters, gpus
from scheduler.engine.groups import Crowd, Sieve, passing
from scheduler.engine.preemption import PRIORITY_LOWEST
from scheduler.engine.scores import LEAST
from scheduler.engine.selectors import ByResource, Flags, Int64s
from scheduler.engine.table import Table
from scheduler.engine.world import PlacementRequest, World

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord
    from scheduler.state.state import State


def together(world: World, request: PlacementRequest, alone: Int64s, *preferred: Int64s) -> Int64s:
    """Return, for each node, how many members fit in total if the first goes there.

    `per_node` is the number that fit on each node. The members stay within one domain of every required topology and of
    the `preferred` ones.
    """
    about = filters.ground(world), request, world.crowd or Crowd()
    for place in between.scatters(*about):
        inside = np.flatnonzero((alone > 0) & (place >= 0))
        one = np.full(int(place.max(initial=-1)) + 1, -1)
        one[place[inside]] = inside  # the last node of each domain
        alone = np.where(place < 0, alone, 0)
        alone[one[one >= 0]] = 1
    found = np.full(len(alone), alone.sum())
    for place in (*between.gathers(*about), *preferred):
        sums = np.bincount(place + 1, alone, minlength=1).astype(np.int64)
        sums[0] = 0  # nodes without a domain
        found = np.minimum(found, sums[place + 1])
    return found


def roomy(state: State, table: Table, job: JobRecord, request: PlacementRequest, count: int) -> list[Sieve]:
    """Return a filter for the nodes whose domain fits `count` members, preempting as few priorities as needed.

    The list is empty if the gang has no required pod affinity or no domain is large enough.
    """
    if not request.rules.neighbours.near:
        return []
    nodes, less = state.books.nodes, job.spec.priority if job.spec.preemption != "Never" else PRIORITY_LOWEST
    alone = _rooms_now(table, request)
    below = nodes.levels.below(less, len(alone))
    while not (enough := together(table.world, request, alone) >= count).any():
        _, freed = next(below, (0, None))
        if freed is None:
            return []
        alone = _rooms(table, request, table.ledger.left + freed, nodes.gpus.whole(len(alone)))
    return [_only(table, enough)]


def preferred(table: Table, request: PlacementRequest, count: int) -> Iterator[tuple[Int64s, Sieve]]:
    """Yield the gang's preferred topologies, smallest first, each with a filter for the domains that fit `count`
    now.
    """
    world = table.world
    for place in between.rather_gathers(filters.ground(world), request, world.crowd or Crowd()):
        enough = together(world, request, _rooms_now(table, request), place) >= count
        if enough.any():
            yield place, _only(table, enough)


def around(place: Int64s, slot: int) -> Sieve:
    """Return a filter that passes the domain of one node."""
    return Sieve(place, np.arange(int(place.max()) + 2) == place[slot])


def excluding(table: Table, slots: list[int]) -> list[Sieve]:
    """Return filters that reject these nodes."""
    return [_only(table, ~np.isin(np.arange(len(table.world)), slots))] if slots else []


def _only(table: Table, nodes: Flags) -> Sieve:
    """Return a filter that passes these nodes. It reuses `Topology.per_node`, since each new array would be cached."""
    return Sieve(filters.ground(table.world).topology.each(), np.append(nodes, False))


def _rooms_now(table: Table, request: PlacementRequest) -> Int64s:
    """Like `_feasible_counts`, without preemption."""
    alone = _rooms(table, request, table.ledger.left, table.ledger.gpus())
    alone[table.taken_ports(request)] = 0
    return alone


def _rooms(table: Table, request: PlacementRequest, left: Int64s, devices: Int64s | None) -> Int64s:
    """Like `fit_counts`, but 0 on infeasible nodes."""
    fits = (table.kind(request).worth > LEAST) & (table.ledger.free > LEAST)
    for sieves in filters.between_workloads(table.world, request):
        fits &= passing(sieves, len(fits))
    return np.where(fits, rooms(request, left, devices), 0)


def rooms(request: PlacementRequest, left: ByResource, devices: Int64s | None) -> Int64s:
    """Return how many copies of the request fit on each node, given the free amounts and GPUs."""
    found: Int64s = np.minimum.reduce(
        [left[resource] // amount for resource, amount in enumerate(request.need) if amount]
    )
    if request.gpu_thousandths:
        found = np.minimum(found, gpus.counts(devices, request.gpu_thousandths))
    if request.ports:
        found = np.minimum(found, 1)
    return np.maximum(found, 0)
