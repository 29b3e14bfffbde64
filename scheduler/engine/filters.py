"""Feasibility checks: find the nodes that can take a request, and the first reason why each other node cannot.

A node's verdict is the position in `filter_names(request)` of the first filter that it fails, or `FITS`. Apply checks
the same hard rules again (`scheduler.state.apply.plan_apply`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from scheduler.dimensions import RESOURCES
from scheduler.engine import between, gpus, marks, profiles, resources, spread
from scheduler.engine import ports as host_ports
from scheduler.engine.between import Ground
from scheduler.engine.groups import Crowd, Sieve, passing
from scheduler.engine.selectors import ByResource, Flags, Int64s, Topology
from scheduler.engine.world import PlacementRequest, World
from scheduler.model import POOL_LABEL, NeighbourTerm, NodeTerm, Requirement, SpreadConstraint, Taint
from scheduler.taints import spelled
from scheduler.units import format_gpu

BETWEEN: Final = ("topology-spread", "affinity", "anti-affinity")
FILTERS: Final = (
    *("node-ready", "node-connected", "pool", "node-selector", "node-affinity", "taints", "profile"),
    *RESOURCES,
    "gpu",
    "ports",
    *BETWEEN,
)
"""The filters of every request. Each named resource that a request needs adds another (`filter_names`)."""
FITS: Final = 255
_RESOURCES_END: Final = FILTERS.index(RESOURCES[-1]) + 1

Verdicts = NDArray[np.uint8]


def filters_of(request: PlacementRequest) -> tuple[str, ...]:
    """Return the names of the request's filters, in order."""
    if not request.extended:
        return FILTERS
    return (*FILTERS[:_RESOURCES_END], *sorted(request.extended), *FILTERS[_RESOURCES_END:])


def counted(verdicts: Verdicts, request: PlacementRequest) -> dict[str, int]:
    """Count the nodes by the first filter that they fail."""
    found = np.bincount(verdicts, minlength=FITS + 1).tolist()
    return dict(zip(filters_of(request), found, strict=False))


def port_free(world: World, ports: Sequence[int]) -> Flags:
    """Return the nodes on which all the ports are free."""
    return host_ports.free(ports, world.ports, len(world))


def gpu_free(world: World, thousandths: int) -> Flags:
    """Return the nodes with this much free GPU."""
    if not thousandths:
        return np.ones(len(world), dtype=bool)
    return np.zeros(len(world), dtype=bool) if world.gpus is None else gpus.room(world.gpus, thousandths)


def ground(world: World) -> Ground:
    """Return the part of the view that constraints need."""
    return Ground(world.names, world.topology or Topology(world.labels, len(world)), world.taints)


def verdicts(world: World, request: PlacementRequest, used: ByResource) -> Verdicts:
    """Return each node's first failing filter, or `FITS`.

    Args:
        view: The nodes.
        request: The allocation to place.
        used: Allocated amounts by resource. Used instead of `view.used`.
    """
    rules = [passing(sieves, len(world)) for sieves in between_workloads(world, request)]
    passes = [*of_nodes(world, request, used), *rules]
    found = np.full(len(world), FITS, dtype=np.uint8)
    for position in range(len(passes) - 1, -1, -1):
        found[~passes[position]] = position
    return found


def of_nodes(world: World, request: PlacementRequest, used: ByResource) -> list[Flags]:
    """Return one mask for each filter before `WORKLOAD_FILTERS`. The arguments are those of `verdicts`."""
    passes: list[Flags] = [world.ready, world.present, *by_marks(world, request)]
    for name in filters_of(request)[len(passes) : _RESOURCES_END + len(request.extended)]:
        _, free = amounts(world, used, name)
        passes.append(resources.room(free, asked(world, request, name)))
    passes.append(gpu_free(world, request.gpu_thousandths))
    passes.append(port_free(world, request.ports))
    return passes


def asked(world: World, request: PlacementRequest, resource: str) -> int:
    """Return how much of a resource the request needs."""
    return request.extended.get(resource) or request.need[world.resources.index(resource)]


def amounts(world: World, used: ByResource, resource: str) -> tuple[Int64s, Int64s]:
    """Return how much of a resource one request can get on each node: (if the node were empty, now)."""
    if resource not in world.resources:
        nothing = np.zeros(len(world), dtype=np.int64)
        return nothing, nothing
    position = world.resources.index(resource)
    offered = world.capacity[position]
    free = offered - used[position]
    if position >= len(world.largest):
        return offered, free
    return world.largest[position], np.minimum(free, world.largest[position])


def large_enough(world: World, need: Sequence[int]) -> Flags:
    """Return the nodes whose physical capacity covers `need`. Overcommit never lets one request exceed a node."""
    enough = np.ones(len(world), dtype=bool)
    for largest, amount in zip(world.largest, need, strict=False):
        enough &= largest >= amount
    return enough


def by_marks(world: World, request: PlacementRequest) -> list[Flags]:
    """Return the masks of pool, node selector, node affinity, taints and profile. None depends on allocations."""
    return [
        marks.in_pool(request.pool, world.labels, len(world)),
        marks.selected(request.selector, world.labels, len(world)),
        between.wanted(ground(world), request),
        marks.admitted(request.tolerations, world.taints, len(world)),
        profiles.admitted(world, request),
    ]


def between_workloads(world: World, request: PlacementRequest) -> list[list[Sieve]]:
    """Return the domain filters for each of `WORKLOAD_FILTERS`. They are empty while no job has such rules."""
    if world.crowd is None and not between.crosses(request.rules):
        return [[]] * len(BETWEEN)
    nodes, there = ground(world), world.crowd or Crowd()
    return [rule(nodes, request, there) for rule in (between.evenly, between.near, between.apart)]


def is_welcome(world: World, request: PlacementRequest, slot: int) -> bool:
    """Return whether pod affinity and topology spread allow the request on one node."""
    return all(sieve.admits(slot) for sieves in between_workloads(world, request) for sieve in sieves)


def need_and_have(world: World, request: PlacementRequest, slot: int, verdict: int) -> tuple[int | str, int | str]:
    """Return what a failed filter required and what the node had: numbers for resources, text otherwise."""
    name = filters_of(request)[verdict]
    if name in RESOURCES or name in request.extended:
        _, free = amounts(world, world.used, name)
        return asked(world, request, name), max(0, int(free[slot]))
    if name == "node-ready":
        return "ready", "cordoned"
    if name == "node-connected":
        return "a live session", "none"
    if name == "pool":
        return f"pool {request.pool}", f"pool {pool_of(world, slot)}"
    if name == "node-selector":
        return f"labels {labels_listed(request.selector)}", _labels_had(world, request.selector, slot)
    if name == "node-affinity":
        terms = request.rules.node_terms or ()
        keys = [row.key for term in terms for row in term.match_expressions]
        return f"one of: {'; '.join(map(term_spelled, terms))}", _labels_with(world, keys, slot)
    if name in ("topology-spread", "affinity") and (homeless := domains_missing(world, request, slot)):
        return f"a label {', '.join(homeless)}", "none"
    if name == "topology-spread":
        return "; ".join(
            map(spread_spelled, spread.hard(request.rules.spread))
        ), "too many matching workloads in its domain"
    if name == "affinity":
        return f"near {'; '.join(map(neighbour_spelled, request.rules.neighbours.near))}", "no match in its domain"
    if name == "anti-affinity":
        rules = "; ".join(map(neighbour_spelled, request.rules.neighbours.apart))
        return f"apart from {rules}" if rules else "no workload with anti-affinity to it", "a conflicting workload"
    if name == "gpu":
        left = "none" if world.gpus is None else gpus.spelled_free(world.gpus[slot].tolist())
        return f"{format_gpu(request.gpu_thousandths)} GPU", f"{left} free"
    if name == "taints":
        repelling = [spelled(taint) for taint in repelled_by(world, request, slot)]
        return f"a toleration of {', '.join(repelling)}", f"tainted {', '.join(repelling)}"
    if name == "profile":
        return f"the filter of profile {profiles.profile_of(world, request).name}", "rejected by the filter"
    taken = [port for port in request.ports if slot in world.ports.get(port, ())]
    return f"ports {_listed(request.ports)}", f"taken: {_listed(taken)}"


def pool_of(world: World, slot: int) -> str:
    """Return the pool of a node."""
    return next(value for (key, value), holders in world.labels.items() if key == POOL_LABEL and slot in holders)


def repelled_by(world: World, request: PlacementRequest, slot: int) -> list[Taint]:
    """Return the node's hard taints that the request does not tolerate."""
    return [taint for taint in marks.untolerated(request.tolerations, world.taints) if slot in world.taints[taint]]


def domains_missing(world: World, request: PlacementRequest, slot: int) -> list[str]:
    """Return the topology keys of hard spread constraints and required pod affinity that the node has no label for."""
    rules, topology = request.rules, ground(world).topology
    keys = [each.topology_key for each in spread.hard(rules.spread)]
    keys += [term.topology_key for term in rules.neighbours.near]
    return [key for key in dict.fromkeys(keys) if topology.domains(key)[slot] < 0]


def labels_missing(world: World, request: PlacementRequest, slot: int) -> list[tuple[str, str]]:
    """Return the labels of the node selector that the node lacks."""
    return [label for label in request.selector if slot not in world.labels.get(label, {})]


def requirement_spelled(row: Requirement) -> str:
    """Format a requirement, such as ``disk In ssd,nvme``."""
    return f"{row.key} {row.operator} {','.join(row.values)}".rstrip()


def term_spelled(term: NodeTerm) -> str:
    """Format a node affinity term."""
    return " and ".join(map(requirement_spelled, (*term.match_expressions, *term.match_fields)))


def neighbour_spelled(term: NeighbourTerm) -> str:
    """Format a pod affinity term."""
    rows = () if term.label_selector is None else term.label_selector.requirements()
    return f"{' and '.join(map(requirement_spelled, rows)) or 'any workload'} in its {term.topology_key}"


def spread_spelled(constraint: SpreadConstraint) -> str:
    """Format a topology spread constraint."""
    least = f" with {constraint.min_domains} domains" if constraint.min_domains else ""
    return f"a skew of at most {constraint.max_skew} over {constraint.topology_key}{least}"


def labels_listed(labels: Sequence[tuple[str, str]]) -> str:
    """Format labels as ``key=value, key=value``."""
    return ", ".join(f"{key}={value}" for key, value in labels)


def _labels_had(world: World, selector: Sequence[tuple[str, str]], slot: int) -> str:
    return _labels_with(world, [key for key, _ in selector], slot)


def _labels_with(world: World, keys: Sequence[str], slot: int) -> str:
    had = [label for label, holders in world.labels.items() if label[0] in keys and slot in holders]
    return labels_listed(sorted(had)) or "none of these keys"


def _listed(ports: Sequence[int]) -> str:
    return ", ".join(str(host_ports.shown(port)) for port in ports)
