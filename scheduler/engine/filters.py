"""Feasibility checks: find the nodes that can take a request, and the first reason why each other node cannot.

A node's verdict is the position in `filter_names(request)` of the first filter that it fails, or `FITS`. Apply checks
the same hard rules again (`scheduler.state.apply.placement.plan_apply`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from scheduler.engine import constraints, profiles
from scheduler.engine.constraints import NodeMetadata
from scheduler.engine.inputs import ClusterView, PlacementRequest, VolumeRule
from scheduler.engine.rules import gpus, resources, taints, topology_spread
from scheduler.engine.rules.domain_counts import DomainFilter, WorkloadIndex, combined_mask
from scheduler.engine.rules.selectors import ByResource, Int64s, Mask, Topology
from scheduler.model.resources import RESOURCES
from scheduler.model.types import (
    NODE_LABEL,
    POOL_LABEL,
    NodeTerm,
    PodAffinityTerm,
    Requirement,
    SpreadConstraint,
    Taint,
    format_taint,
)
from scheduler.model.units import format_gpu

WORKLOAD_FILTERS: Final = ("topology-spread", "affinity", "anti-affinity")
FILTERS: Final = (
    *("node-ready", "node-connected", "pool", "node-selector", "node-affinity", "taints", "profile"),
    *RESOURCES,
    "gpu",
    "ports",
    *WORKLOAD_FILTERS,
)
"""The filters of every request. Extended resources, volumes, exclusive CPUs and GPUs add more (`filter_names`)."""
EXCLUSIVE_CPUS: Final = "exclusive-cpus"
NUMA: Final = "numa-alignment"
FITS: Final = 255
_RESOURCES_END: Final = FILTERS.index(RESOURCES[-1]) + 1

Verdicts = NDArray[np.uint8]


def filter_names(request: PlacementRequest) -> tuple[str, ...]:
    """Return the names of the request's filters, in order."""
    last = ("volumes",) * (request.volumes is not None) + (EXCLUSIVE_CPUS,) * bool(request.exclusive_cpus)
    last += (NUMA,) * bool(request.gpu_thousandths or request.bound_bytes)
    return (*FILTERS[:_RESOURCES_END], *sorted(request.extended), *FILTERS[_RESOURCES_END:], *last)


def count_failures(verdicts: Verdicts, request: PlacementRequest) -> dict[str, int]:
    """Count the nodes by the first filter that they fail."""
    found = np.bincount(verdicts, minlength=FITS + 1).tolist()
    return dict(zip(filter_names(request), found, strict=False))


def port_free(view: ClusterView, ports: Sequence[int]) -> Mask:
    """Return the nodes on which all the ports are free."""
    return resources.ports_free(ports, view.ports, len(view))


def volumes_mask(view: ClusterView, rule: VolumeRule | None) -> Mask:
    """Return the nodes that an allocation's local volumes allow."""
    if rule is None or not (rule.node or rule.conflict):
        return np.ones(len(view), dtype=bool)
    allowed = np.zeros(len(view), dtype=bool)
    if not rule.conflict:
        allowed[list(view.labels.get((NODE_LABEL, rule.node), ()))] = True
    return allowed


def gpu_free(view: ClusterView, thousandths: int) -> Mask:
    """Return the nodes with this much free GPU."""
    if not thousandths:
        return np.ones(len(view), dtype=bool)
    return np.zeros(len(view), dtype=bool) if view.gpus is None else gpus.fit_mask(view.gpus, thousandths)


def cpus_free(view: ClusterView, count: int) -> Mask:
    """Return the nodes that can assign this many exclusive CPUs, or that assign none."""
    passes = np.ones(len(view), dtype=bool)
    passes[[slot for slot, pool in view.cpus.items() if not pool.fits(count)]] = False
    return passes


def numa_aligned(view: ClusterView, request: PlacementRequest) -> Mask:
    """Return False for the nodes that have enough free GPUs, but whose topology policy does not admit the request."""
    passes, need = np.ones(len(view), dtype=bool), request.hardware
    if view.numa and (need.gpu_thousandths or need.bound_bytes):
        for slot in np.flatnonzero(gpu_free(view, need.gpu_thousandths)).tolist():
            passes[slot] = slot not in view.numa or view.hardware(slot).is_aligned(need)
    return passes


def node_metadata(view: ClusterView) -> NodeMetadata:
    """Return the part of the view that constraints need."""
    return NodeMetadata(view.names, view.topology or Topology(view.labels, len(view)), view.taints)


def verdicts(view: ClusterView, request: PlacementRequest, used: ByResource) -> Verdicts:
    """Return each node's first failing filter, or `FITS`.

    Args:
        view: The nodes.
        request: The allocation to place.
        used: Allocated amounts by resource. Used instead of `view.used`.
    """
    rules = [combined_mask(domain_filters, len(view)) for domain_filters in workload_filters(view, request)]
    passes = [*node_masks(view, request, used), *rules]
    if request.volumes is not None:
        passes.append(volumes_mask(view, request.volumes))
    if request.exclusive_cpus:
        passes.append(cpus_free(view, request.exclusive_cpus))
    if request.gpu_thousandths or request.bound_bytes:
        passes.append(numa_aligned(view, request))
    found = np.full(len(view), FITS, dtype=np.uint8)
    # Backwards, so that the first filter that a node fails overwrites the later ones.
    for position in range(len(passes) - 1, -1, -1):
        found[~passes[position]] = position
    return found


def node_masks(view: ClusterView, request: PlacementRequest, used: ByResource) -> list[Mask]:
    """Return one mask for each filter before `WORKLOAD_FILTERS`. It takes the same arguments as `verdicts`."""
    passes: list[Mask] = [view.ready, view.present, *static_masks(view, request)]
    for name in filter_names(request)[len(passes) : _RESOURCES_END + len(request.extended)]:
        _, free = available_amounts(view, used, name)
        passes.append(resources.fit_mask(free, requested_amount(view, request, name)))
    passes.append(gpu_free(view, request.gpu_thousandths))
    passes.append(port_free(view, request.ports))
    return passes


def requested_amount(view: ClusterView, request: PlacementRequest, resource: str) -> int:
    """Return how much of a resource the request needs."""
    return request.extended.get(resource) or request.need[view.resources.index(resource)]


def available_amounts(view: ClusterView, used: ByResource, resource: str) -> tuple[Int64s, Int64s]:
    """Return how much of a resource one request can get on each node: (if the node were empty, now)."""
    if resource not in view.resources:
        nothing = np.zeros(len(view), dtype=np.int64)
        return nothing, nothing
    position = view.resources.index(resource)
    offered = view.capacity[position]
    free = offered - used[position]
    if position >= len(view.largest):
        return offered, free
    return view.largest[position], np.minimum(free, view.largest[position])


def large_enough(view: ClusterView, need: Sequence[int]) -> Mask:
    """Return the nodes whose physical capacity covers `need`. Overcommit never lets one request exceed a node."""
    enough = np.ones(len(view), dtype=bool)
    for largest, amount in zip(view.largest, need, strict=False):
        enough &= largest >= amount
    return enough


def static_masks(view: ClusterView, request: PlacementRequest) -> list[Mask]:
    """Return the masks of pool, node selector, node affinity, taints and profile. None depends on allocations."""
    return [
        taints.in_pool(request.pool, view.labels, len(view)),
        taints.selector_mask(request.selector, view.labels, len(view)),
        constraints.node_affinity_mask(node_metadata(view), request),
        taints.tolerated_mask(request.tolerations, view.taints, len(view)),
        profiles.profile_mask(view, request),
    ]


def workload_filters(view: ClusterView, request: PlacementRequest) -> list[list[DomainFilter]]:
    """Return the domain filters for each of `WORKLOAD_FILTERS`. They are empty for most requests."""
    if not constraints.depends_on_workloads(request.rules, request.incoming, view.workloads):
        return [[]] * len(WORKLOAD_FILTERS)
    nodes, workloads = node_metadata(view), view.workloads or WorkloadIndex()
    return [
        rule(nodes, request, workloads)
        for rule in (constraints.spread_filters, constraints.affinity_filters, constraints.anti_affinity_filters)
    ]


def passes_workload_filters(view: ClusterView, request: PlacementRequest, slot: int) -> bool:
    """Return whether pod affinity and topology spread allow the request on one node."""
    return all(
        domain_filter.admits(slot)
        for domain_filters in workload_filters(view, request)
        for domain_filter in domain_filters
    )


def need_and_have(view: ClusterView, request: PlacementRequest, slot: int, verdict: int) -> tuple[int | str, int | str]:
    """Explain why a node failed a filter, as (what the request needs, what the node has).

    `verdict` is the filter's position in `filter_names`. Both values are numbers for a resource, and text otherwise.
    """
    name = filter_names(request)[verdict]
    if name in RESOURCES or name in request.extended:
        _, free = available_amounts(view, view.used, name)
        return requested_amount(view, request, name), max(0, int(free[slot]))
    if name == "node-ready":
        return "ready", "cordoned"
    if name == "node-connected":
        return "a live session", "none"
    if name == "pool":
        return f"pool {request.pool}", f"pool {pool_of(view, slot)}"
    if name == "node-selector":
        return f"labels {format_labels(request.selector)}", _selected_labels(view, request.selector, slot)
    if name == "node-affinity":
        terms = request.rules.node_terms or ()
        keys = [row.key for term in terms for row in term.match_expressions]
        return f"one of: {'; '.join(map(format_node_term, terms))}", _labels_with(view, keys, slot)
    # A node without the topology label is in no domain, and fails these filters whatever runs on it.
    if name in ("topology-spread", "affinity") and (missing_keys := domains_missing(view, request, slot)):
        return f"a label {', '.join(missing_keys)}", "none"
    if name == "topology-spread":
        spread = "; ".join(map(format_spread, topology_spread.hard(request.rules.spread)))
        return spread, "too many matching workloads in its domain"
    if name == "affinity":
        return f"near {'; '.join(map(format_pod_term, request.rules.pod_affinity.required))}", "no match in its domain"
    if name == "anti-affinity":
        rules = "; ".join(map(format_pod_term, request.rules.pod_affinity.required_anti))
        # Anti-affinity is symmetric, so a job without such terms can fail because of those of a running workload.
        return f"apart from {rules}" if rules else "no workload with anti-affinity to it", "a conflicting workload"
    if name == "gpu":
        left = "none" if view.gpus is None else gpus.format_free(view.gpus[slot].tolist())
        return f"{format_gpu(request.gpu_thousandths)} GPU", f"{left} free"
    if name == EXCLUSIVE_CPUS:
        return view.cpus[slot].need_and_have(request.exclusive_cpus)
    if name == NUMA:
        return view.hardware(slot).need_and_have(request.hardware)
    if name == "taints":
        untolerated = [format_taint(taint) for taint in untolerated_taints(view, request, slot)]
        return f"a toleration of {', '.join(untolerated)}", f"tainted {', '.join(untolerated)}"
    if name == "volumes" and request.volumes is not None:
        return "its local volumes", request.volumes.objection(view.names[slot])
    if name == "profile":
        return f"the filter of profile {profiles.profile_of(view, request).name}", "rejected by the filter"
    # The only filter left is that for host ports.
    taken = [port for port in request.ports if slot in view.ports.get(port, ())]
    return f"ports {_format_ports(request.ports)}", f"taken: {_format_ports(taken)}"


def pool_of(view: ClusterView, slot: int) -> str:
    """Return the pool of a node."""
    return str(node_metadata(view).topology.values(POOL_LABEL)[slot])


def untolerated_taints(view: ClusterView, request: PlacementRequest, slot: int) -> list[Taint]:
    """Return the node's hard taints that the request does not tolerate."""
    return [taint for taint in taints.untolerated(request.tolerations, view.taints) if slot in view.taints[taint]]


def domains_missing(view: ClusterView, request: PlacementRequest, slot: int) -> list[str]:
    """Return the topology keys of hard spread constraints and required pod affinity that the node has no label for."""
    rules, topology = request.rules, node_metadata(view).topology
    keys = [constraint.topology_key for constraint in topology_spread.hard(rules.spread)]
    keys += [term.topology_key for term in rules.pod_affinity.required]
    return [key for key in dict.fromkeys(keys) if topology.domains(key)[slot] < 0]


def labels_missing(view: ClusterView, request: PlacementRequest, slot: int) -> list[tuple[str, str]]:
    """Return the labels of the node selector that the node lacks."""
    return [label for label in request.selector if slot not in view.labels.get(label, {})]


def format_requirement(row: Requirement) -> str:
    """Format a requirement, such as ``disk In ssd,nvme``."""
    return f"{row.key} {row.operator} {','.join(row.values)}".rstrip()


def format_node_term(term: NodeTerm) -> str:
    """Format a node affinity term."""
    return " and ".join(map(format_requirement, (*term.match_expressions, *term.match_fields)))


def format_pod_term(term: PodAffinityTerm) -> str:
    """Format a pod affinity term."""
    rows = () if term.label_selector is None else term.label_selector.requirements()
    return f"{' and '.join(map(format_requirement, rows)) or 'any workload'} in its {term.topology_key}"


def format_spread(constraint: SpreadConstraint) -> str:
    """Format a topology spread constraint."""
    least = f" with {constraint.min_domains} domains" if constraint.min_domains else ""
    return f"a skew of at most {constraint.max_skew} over {constraint.topology_key}{least}"


def format_labels(labels: Sequence[tuple[str, str]]) -> str:
    """Format labels as ``key=value, key=value``."""
    return ", ".join(f"{key}={value}" for key, value in labels)


def _selected_labels(view: ClusterView, selector: Sequence[tuple[str, str]], slot: int) -> str:
    return _labels_with(view, [key for key, _ in selector], slot)


def _labels_with(view: ClusterView, keys: Sequence[str], slot: int) -> str:
    topology = node_metadata(view).topology
    had = [(key, str(topology.values(key)[slot])) for key in dict.fromkeys(keys) if topology.domains(key)[slot] >= 0]
    return format_labels(sorted(had)) or "none of these keys"


def _format_ports(ports: Sequence[int]) -> str:
    return ", ".join(str(resources.format_port(port)) for port in ports)
