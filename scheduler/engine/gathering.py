"""Gangs whose members have to be near each other, or prefer to: for how many there is room in one place.

Owns: the domains that are too small for all of a gang.
Must not know: which node is the best, or what is done about a gang that fits nowhere.

The first of them chooses the domain for all, and the best node for one may be where the others have no room.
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
    """For how many there is room at once if the first goes to each node; `alone`: for how many on each by itself.

    They stay in one domain of each topology that they require, and of the `preferred` ones.
    """
    about = filters.ground(world), request, world.crowd or Crowd()
    for place in between.scatters(*about):
        inside = np.flatnonzero((alone > 0) & (place >= 0))
        one = np.full(int(place.max(initial=-1)) + 1, -1)
        one[place[inside]] = inside  # of each domain the last
        alone = np.where(place < 0, alone, 0)
        alone[one[one >= 0]] = 1
    found = np.full(len(alone), alone.sum())
    for place in (*between.gathers(*about), *preferred):
        sums = np.bincount(place + 1, alone, minlength=1).astype(np.int64)
        sums[0] = 0  # of nodes that are in no domain
        found = np.minimum(found, sums[place + 1])
    return found


def roomy(state: State, table: Table, job: JobRecord, request: PlacementRequest, count: int) -> list[Sieve]:
    """Lets pass the nodes around which `count` of a job have room, or would if as unimportant work as will do went.

    Nothing is to be sifted where that is none of them, or each may go anywhere.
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
    """Topologies in which a gang prefers one domain, small to large, with the nodes in whose domain `count` fit now."""
    world = table.world
    for place in between.rather_gathers(filters.ground(world), request, world.crowd or Crowd()):
        enough = together(world, request, _rooms_now(table, request), place) >= count
        if enough.any():
            yield place, _only(table, enough)


def around(place: Int64s, slot: int) -> Sieve:
    """Lets pass the domain of one node."""
    return Sieve(place, np.arange(int(place.max()) + 2) == place[slot])


def excluding(table: Table, slots: list[int]) -> list[Sieve]:
    """Return the sieves that reject these nodes."""
    return [_only(table, ~np.isin(np.arange(len(table.world)), slots))] if slots else []


def _only(table: Table, nodes: Flags) -> Sieve:
    """Lets pass these nodes, by the topology's own numbering: it keeps an index of each one that it meets."""
    return Sieve(filters.ground(table.world).topology.each(), np.append(nodes, False))


def _rooms_now(table: Table, request: PlacementRequest) -> Int64s:
    """`_rooms` while nobody leaves."""
    alone = _rooms(table, request, table.ledger.left, table.ledger.gpus())
    alone[table.taken_ports(request)] = 0
    return alone


def _rooms(table: Table, request: PlacementRequest, left: Int64s, devices: Int64s | None) -> Int64s:
    """`rooms` where the request may go at all."""
    fits = (table.kind(request).worth > LEAST) & (table.ledger.free > LEAST)
    for sieves in filters.between_workloads(table.world, request):
        fits &= passing(sieves, len(fits))
    return np.where(fits, rooms(request, left, devices), 0)


def rooms(request: PlacementRequest, left: ByResource, devices: Int64s | None) -> Int64s:
    """For how many like it each node has room by itself, with so much `left` of amounts and GPUs."""
    found: Int64s = np.minimum.reduce(
        [left[resource] // amount for resource, amount in enumerate(request.need) if amount]
    )
    if request.gpu_thousandths:
        found = np.minimum(found, gpus.counts(devices, request.gpu_thousandths))
    if request.ports:
        found = np.minimum(found, 1)
    return np.maximum(found, 0)
