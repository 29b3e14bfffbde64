"""Evaluate a request's node affinity, pod affinity and topology spread constraints.

The planner and apply both call these functions, so they agree. The rules themselves are in `engine.rules`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from msgspec import Struct

from scheduler.engine import affinity, marks, neighbours, normal, spread
from scheduler.engine.groups import NO_NEIGHBOURS, Crowd, Sieve
from scheduler.engine.neighbours import Neighbourhood
from scheduler.engine.selectors import Flags, Int64s, Topology
from scheduler.engine.world import PlacementRequest
from scheduler.model import NAMESPACE_NAME, Rules, Taint


class Ground(Struct, frozen=True):
    """Node names, labels and taints: the part of a `ClusterView` that constraints need."""

    names: Sequence[str]
    topology: Topology
    taints: Mapping[Taint, Mapping[int, object]]

    def __len__(self) -> int:
        return len(self.names)


def crosses(rules: Rules) -> bool:
    """Return whether the rules depend on other workloads, so that any placement may change their outcome."""
    return bool(rules.spread) or rules.neighbours != NO_NEIGHBOURS


def leans(rules: Rules) -> bool:
    """Return whether other workloads affect the scores of nodes, beyond filtering them."""
    return bool(rules.neighbours.rather_near or rules.neighbours.rather_apart or spread.soft(rules.spread))


def prefers(rules: Rules) -> bool:
    """Return whether the rules have node preferences or depend on other workloads."""
    return crosses(rules) or bool(rules.node_preferences)


def wanted(ground: Ground, request: PlacementRequest) -> Flags:
    """Return the nodes that match the request's required node affinity."""
    return affinity.required(request.rules.node_terms, ground.names, ground.topology.labels)


def evenly(ground: Ground, request: PlacementRequest, crowd: Crowd) -> list[Sieve]:
    """Return the filters of the request's hard topology spread constraints."""
    new = request.newcomer
    return spread.limits(request.rules.spread, new.namespace, new.labels, crowd, _nodes(ground, request))


def near(ground: Ground, request: PlacementRequest, crowd: Crowd) -> list[Sieve]:
    """Return the filters of the request's required pod affinity."""
    return neighbours.near(request.newcomer, _around(ground, crowd))


def gathers(ground: Ground, request: PlacementRequest, crowd: Crowd) -> list[Int64s]:
    """Return the topologies in which the first replica picks the domain for all others."""
    return neighbours.gathers(request.newcomer, _around(ground, crowd))


def rather_gathers(ground: Ground, request: PlacementRequest, crowd: Crowd) -> list[Int64s]:
    """Return the topologies in which the replicas prefer to share a domain, smallest domains first."""
    return neighbours.rather_gathers(request.newcomer, _around(ground, crowd))


def scatters(ground: Ground, request: PlacementRequest, crowd: Crowd) -> list[Int64s]:
    """Return the topologies in which each domain takes at most one replica."""
    return neighbours.scatters(request.newcomer, _around(ground, crowd))


def apart(ground: Ground, request: PlacementRequest, crowd: Crowd) -> list[Sieve]:
    """Return the filters of required pod anti-affinity, in both directions."""
    around = _around(ground, crowd)
    return neighbours.apart(request.newcomer, around) + neighbours.unopposed(request.newcomer, around)


def of_nodes(ground: Ground, request: PlacementRequest, unit: int) -> dict[str, Int64s]:
    """Score preferred node affinity from 0 to `unit`. The result is empty if the request has none."""
    preferred = request.rules.node_preferences
    if not preferred:
        return {}
    raw = affinity.preferred(preferred, ground.names, ground.topology.labels)
    return {"node-preference": raw * unit // sum(each.weight for each in preferred)}


def of_workloads(ground: Ground, request: PlacementRequest, crowd: Crowd, fits: Flags, unit: int) -> dict[str, Int64s]:
    """Score preferred pod affinity and soft topology spread. The result has only the parts that the request uses.

    The preferences of existing workloads count only if the request has pod preferences of its own.

    Args:
        nodes_meta: The nodes.
        request: The allocation to place.
        workloads: The existing workloads.
        fits: The feasible nodes. Scores are normalized over these.
        unit: The highest score.
    """
    rules = request.rules
    found = {}
    if rules.neighbours.rather_near or rules.neighbours.rather_apart:
        raw = neighbours.liking(request.newcomer, _around(ground, crowd))
        found["neighbour-preference"] = _among(raw, fits, unit)
    if spread.soft(rules.spread):
        nodes, namespace = _nodes(ground, request), request.newcomer.namespace
        raw, counted = spread.crowding(rules.spread, namespace, crowd, nodes, fits)
        found["even-spread"] = normal.by_absence(raw, counted, unit)
    return found


def _among(raw: Int64s, fits: Flags, unit: int) -> Int64s:
    scaled = np.zeros(len(raw), dtype=np.int64)
    scaled[fits] = normal.by_range(raw[fits], unit)
    return scaled


def _nodes(ground: Ground, request: PlacementRequest) -> spread.Nodes:
    labels, count = ground.topology.labels, len(ground)
    return spread.Nodes(
        ground.topology,
        lambda: (
            wanted(ground, request)
            & ground.topology.once(("pool", request.pool), lambda: marks.in_pool(request.pool, labels, count))
            & marks.selected(request.selector, labels, count)
        ),
        lambda: marks.admitted(request.tolerations, ground.taints, count),
    )


def namespaces(name: str) -> Mapping[str, str]:
    """Return the labels of a namespace. Every name is a valid namespace."""
    return {NAMESPACE_NAME: name}


def _around(ground: Ground, crowd: Crowd) -> Neighbourhood:
    return Neighbourhood(ground.topology, crowd, namespaces)
