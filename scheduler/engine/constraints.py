"""Evaluate a request's node affinity, pod affinity and topology spread constraints.

The planner and apply both call these functions, so they agree. The rules themselves are in `engine.rules`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from msgspec import Struct

from scheduler.engine import scores
from scheduler.engine.inputs import PlacementRequest
from scheduler.engine.rules import pod_affinity, selectors, taints, topology_spread
from scheduler.engine.rules.domain_counts import NO_POD_AFFINITY, DomainFilter, WorkloadIndex
from scheduler.engine.rules.pod_affinity import AffinityContext, IncomingWorkload
from scheduler.engine.rules.selectors import Int64s, Mask, Topology
from scheduler.model.types import NAMESPACE_NAME, PlacementRules, Taint


class NodeMetadata(Struct, frozen=True):
    """Node names, labels and taints: the part of a `ClusterView` that constraints need."""

    names: Sequence[str]
    topology: Topology
    taints: Mapping[Taint, Mapping[int, object]]

    def __len__(self) -> int:
        return len(self.names)


def has_workload_rules(rules: PlacementRules) -> bool:
    """Return whether the rules depend on other workloads, so that any placement may change their outcome."""
    return bool(rules.spread) or rules.pod_affinity != NO_POD_AFFINITY


def depends_on_workloads(rules: PlacementRules, new: IncomingWorkload, workloads: WorkloadIndex | None) -> bool:
    """Return whether a job has workload rules, or the required anti-affinity of any job may select it.

    No other rule of another job affects where a job without such rules goes.
    """
    if has_workload_rules(rules):
        return True
    return workloads is not None and bool(workloads.topologies("repels", new.namespace, new.labels))


def has_workload_preferences(rules: PlacementRules) -> bool:
    """Return whether other workloads affect the scores of nodes, beyond filtering them."""
    return bool(rules.pod_affinity.preferred or rules.pod_affinity.preferred_anti or topology_spread.soft(rules.spread))


def needs_all_nodes(rules: PlacementRules) -> bool:
    """Return whether the rules have node preferences or score weights, or depend on other workloads."""
    return has_workload_rules(rules) or bool(rules.node_preferences) or rules.placement is not None


def node_affinity_mask(nodes_meta: NodeMetadata, request: PlacementRequest) -> Mask:
    """Return the nodes that match the request's required node affinity. The mask is read-only."""
    terms, topology = request.rules.node_terms, nodes_meta.topology
    return topology.cached_mask(terms, lambda: selectors.required_node_affinity(terms, nodes_meta.names, topology))


def spread_filters(nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex) -> list[DomainFilter]:
    """Return the filters of the request's hard topology spread constraints.

    A domain always admits as many workloads as the job has placeholders in it, just as Kubernetes does not move a
    restarting pod. The skew may have grown meanwhile, for example through a new node that is full. Without this rule,
    the job's placeholders would keep each other from being used.
    """
    new, nodes = request.incoming, _spread_nodes(nodes_meta, request)
    unfilled = workloads.unfilled_places(new)
    return topology_spread.spread_filters(request.rules.spread, new.namespace, new.labels, workloads, nodes, unfilled)


def affinity_filters(
    nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex
) -> list[DomainFilter]:
    """Return the filters of the request's required pod affinity."""
    return pod_affinity.affinity_filters(request.incoming, _affinity_context(nodes_meta, workloads))


def colocation_domains(nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex) -> list[Int64s]:
    """Return the topologies in which the first replica picks the domain for all others."""
    return pod_affinity.colocation_domains(request.incoming, _affinity_context(nodes_meta, workloads))


def preferred_colocation_domains(
    nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex
) -> list[Int64s]:
    """Return the topologies in which the replicas prefer to share a domain, smallest domains first."""
    return pod_affinity.preferred_colocation_domains(request.incoming, _affinity_context(nodes_meta, workloads))


def exclusive_domains(nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex) -> list[Int64s]:
    """Return the topologies in which each domain takes at most one replica."""
    return pod_affinity.exclusive_domains(request.incoming, _affinity_context(nodes_meta, workloads))


def anti_affinity_filters(
    nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex
) -> list[DomainFilter]:
    """Return the filters of required pod anti-affinity, in both directions."""
    context = _affinity_context(nodes_meta, workloads)
    own_filters = pod_affinity.anti_affinity_filters(request.incoming, context)
    return own_filters + pod_affinity.existing_anti_affinity_filters(request.incoming, context)


def node_preference_scores(nodes_meta: NodeMetadata, request: PlacementRequest, unit: int) -> dict[str, Int64s]:
    """Score preferred node affinity from 0 to `unit`. The result is empty if the request has none."""
    preferred = request.rules.node_preferences
    if not preferred:
        return {}
    raw = selectors.preferred_node_affinity(preferred, nodes_meta.names, nodes_meta.topology)
    return {"node-preference": raw * unit // sum(term.weight for term in preferred)}


def workload_preference_scores(
    nodes_meta: NodeMetadata, request: PlacementRequest, workloads: WorkloadIndex, fits: Mask, unit: int
) -> dict[str, Int64s]:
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
    if rules.pod_affinity.preferred or rules.pod_affinity.preferred_anti:
        raw = pod_affinity.preference_score(request.incoming, _affinity_context(nodes_meta, workloads))
        found["neighbour-preference"] = _normalize_feasible(raw, fits, unit)
    if topology_spread.soft(rules.spread):
        nodes, namespace = _spread_nodes(nodes_meta, request), request.incoming.namespace
        raw, counted = topology_spread.spread_score(rules.spread, namespace, workloads, nodes, fits)
        found["even-spread"] = scores.normalize_reversed(raw, counted, unit)
    return found


def _normalize_feasible(raw: Int64s, fits: Mask, unit: int) -> Int64s:
    scaled = np.zeros(len(raw), dtype=np.int64)
    scaled[fits] = scores.normalize(raw[fits], unit)
    return scaled


def _spread_nodes(nodes_meta: NodeMetadata, request: PlacementRequest) -> topology_spread.SpreadNodes:
    labels, count = nodes_meta.topology.labels, len(nodes_meta)
    return topology_spread.SpreadNodes(
        nodes_meta.topology,
        matching=lambda: (
            node_affinity_mask(nodes_meta, request)
            & nodes_meta.topology.cached_mask(
                ("pool", request.pool), lambda: taints.in_pool(request.pool, labels, count)
            )
            & taints.selector_mask(request.selector, labels, count)
        ),
        tolerable=lambda: taints.tolerated_mask(request.tolerations, nodes_meta.taints, count),
        rules=request.rules,
        admission=(request.pool, tuple(request.selector), tuple(request.tolerations)),
    )


def namespace_labels(name: str) -> Mapping[str, str]:
    """Return the labels of a namespace. Every name is a valid namespace."""
    return {NAMESPACE_NAME: name}


def _affinity_context(nodes_meta: NodeMetadata, workloads: WorkloadIndex) -> AffinityContext:
    return AffinityContext(nodes_meta.topology, workloads, namespace_labels)
