"""Find topology domains that are large enough for a whole gang.

With pod affinity, the first member picks the domain for all. The best node for that member may be in a domain where the
others do not fit, so such domains are filtered out first.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from scheduler.engine import constraints, filters
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import CpuPool
from scheduler.engine.rules.domain_counts import DomainFilter, WorkloadIndex, combined_mask
from scheduler.engine.rules.numa import Hardware, Layout
from scheduler.engine.rules.selectors import ByResource, Int64s, Mask
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.scores import FIT_THRESHOLD
from scheduler.model.types import REPLICAS_MAX
from scheduler.planner.preemption import PRIORITY_LOWEST
from scheduler.state.cluster_state import ClusterState
from scheduler.state.tables.jobs import JobRecord


def domain_fit_counts(view: ClusterView, request: PlacementRequest, per_node: Int64s, *preferred: Int64s) -> Int64s:
    """Return, for each node, how many members fit in total if the first goes there.

    `per_node` is the number that fit on each node. The members stay within one domain of every required topology and of
    the `preferred` ones.
    """
    arguments = filters.node_metadata(view), request, view.workloads or WorkloadIndex()
    for domain_of in constraints.exclusive_domains(*arguments):
        inside = np.flatnonzero((per_node > 0) & (domain_of >= 0))
        one = np.full(int(domain_of.max(initial=-1)) + 1, -1)
        one[domain_of[inside]] = inside  # the last node of each domain
        per_node = np.where(domain_of < 0, per_node, 0)
        per_node[one[one >= 0]] = 1
    found = np.full(len(per_node), per_node.sum())
    for domain_of in (*constraints.colocation_domains(*arguments), *preferred):
        sums = np.bincount(domain_of + 1, per_node, minlength=1).astype(np.int64)
        sums[0] = 0  # nodes without a domain
        found = np.minimum(found, sums[domain_of + 1])
    return found


def domains_with_capacity(
    state: ClusterState, table: ScoreTable, job: JobRecord, request: PlacementRequest, count: int, addresses: Int64s
) -> list[DomainFilter]:
    """Return a filter for the nodes whose domain fits `count` members, preempting as few priorities as needed.

    The list is empty if the gang has no required pod affinity or no domain is large enough. `addresses` is the number
    of members that each node has addresses for.
    """
    if not request.rules.pod_affinity.required:
        return []
    nodes, below_priority = state.store.nodes, job.spec.priority if job.spec.preemption != "Never" else PRIORITY_LOWEST
    per_node = _feasible_counts_now(table, request)
    below = nodes.by_priority.below(below_priority, len(per_node))
    while not (enough := domain_fit_counts(table.view, request, np.minimum(per_node, addresses)) >= count).any():
        _, freed = next(below, (0, None))
        if freed is None:
            return []
        per_node = _feasible_counts(
            table, request, table.cache.left + freed, nodes.gpus.total(len(per_node)), nodes.cpus.total()
        )
    return [only(table, enough)]


def preferred(
    table: ScoreTable, request: PlacementRequest, count: int, addresses: Int64s
) -> Iterator[tuple[Int64s, DomainFilter]]:
    """Yield the gang's preferred topologies, smallest first, each with a filter for domains that fit `count` now."""
    view = table.view
    for domain_of in constraints.preferred_colocation_domains(
        filters.node_metadata(view), request, view.workloads or WorkloadIndex()
    ):
        per_node = np.minimum(_feasible_counts_now(table, request), addresses)
        enough = domain_fit_counts(view, request, per_node, domain_of) >= count
        if enough.any():
            yield domain_of, only(table, enough)


def same_domain(domain_of: Int64s, slot: int) -> DomainFilter:
    """Return a filter that passes the domain of one node."""
    return DomainFilter(domain_of, np.arange(int(domain_of.max()) + 2) == domain_of[slot])


def excluding(table: ScoreTable, slots: list[int]) -> list[DomainFilter]:
    """Return filters that reject these nodes."""
    return [only(table, ~np.isin(np.arange(len(table.view)), slots))] if slots else []


def only(table: ScoreTable, nodes: Mask) -> DomainFilter:
    """Return a filter that passes these nodes. It reuses `Topology.per_node`, since each new array would be cached."""
    return DomainFilter(filters.node_metadata(table.view).topology.per_node(), np.append(nodes, False))


def _feasible_counts_now(table: ScoreTable, request: PlacementRequest) -> Int64s:
    """Like `_feasible_counts`, without preemption."""
    per_node = _feasible_counts(table, request, table.cache.left, table.cache.gpus(), table.cache.cpus())
    per_node[table.taken_ports(request)] = 0
    return per_node


def _feasible_counts(
    table: ScoreTable, request: PlacementRequest, left: Int64s, devices: Int64s | None, cpus: Mapping[int, CpuPool]
) -> Int64s:
    """Like `fit_counts`, but 0 on infeasible nodes."""
    fits = (table.row_for(request).base > FIT_THRESHOLD) & (table.cache.free > FIT_THRESHOLD)
    for domain_filters in filters.workload_filters(table.view, request):
        fits &= combined_mask(domain_filters, len(fits))
    return np.where(fits, fit_counts(request, left, devices, cpus, table.view.numa), 0)


def fit_counts(
    request: PlacementRequest,
    left: ByResource,
    devices: Int64s | None,
    cpus: Mapping[int, CpuPool],
    numa: Mapping[int, Layout],
) -> Int64s:
    """Return how many copies of the request fit on each node, given the free amounts, GPUs and exclusive CPUs."""
    by_resource = [left[resource] // amount for resource, amount in enumerate(request.need) if amount]
    found: Int64s = np.minimum.reduce(by_resource) if by_resource else np.full_like(left[0], REPLICAS_MAX)
    if request.gpu_thousandths:
        found = np.minimum(found, gpus.counts(devices, request.gpu_thousandths))
    for slot, pool in cpus.items() if request.exclusive_cpus else ():
        found[slot] = pool.fit_count(request.exclusive_cpus, found.item(slot))
    for slot, layout in numa.items() if request.gpu_thousandths or request.bound_bytes else ():
        free_gpus = np.zeros(0, dtype=np.int64) if devices is None else devices[slot]
        found[slot] = Hardware(free_gpus, cpus.get(slot), layout).fit_count(request.hardware, found.item(slot))
    if request.ports:
        found = np.minimum(found, 1)
    return np.maximum(found, 0)
