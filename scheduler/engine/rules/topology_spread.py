"""Kubernetes' topology spread constraints: hard ones filter nodes, soft ones score them.

The skew of a domain is its number of matching workloads, with the incoming one, minus the emptiest domain's number.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from decimal import Context, Decimal
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Final

import numpy as np

from scheduler.engine.rules.domain_counts import CountQuery, DomainFilter, WorkloadIndex, namespace_key, required_labels
from scheduler.engine.rules.selectors import Int64s, Mask, Topology
from scheduler.model.types import NODE_LABEL, SpreadConstraint, matches

_FIXED: Final = 1 << 32
"""The number 1 in the fixed-point arithmetic of `spread_score`."""


class SpreadNodes:
    """The nodes for a spread calculation. The masks are computed only if a counter has to be built.

    Args:
        topology: The nodes' domains.
        matching: Returns the nodes that match the request's node affinity, selector and pool.
        tolerable: Returns the nodes without an untolerated hard taint.
        rules: The request's rules, which contain its constraints and node affinity.
        admission: The request's other inputs to the two masks.
    """

    def __init__(
        self,
        topology: Topology,
        matching: Callable[[], Mask],
        tolerable: Callable[[], Mask],
        rules: object,
        admission: Hashable,
    ) -> None:
        self.topology = topology
        self.matching = matching
        self.tolerable = tolerable
        self.rules = rules
        self.admission = admission


def hard(constraints: Sequence[SpreadConstraint]) -> tuple[SpreadConstraint, ...]:
    """Return the DoNotSchedule constraints."""
    return tuple(constraint for constraint in constraints if constraint.when_unsatisfiable == "DoNotSchedule")


def soft(constraints: Sequence[SpreadConstraint]) -> tuple[SpreadConstraint, ...]:
    """Return the ScheduleAnyway constraints."""
    return tuple(constraint for constraint in constraints if constraint.when_unsatisfiable == "ScheduleAnyway")


def spread_filters(
    constraints: Sequence[SpreadConstraint],
    namespace: str,
    labels: Mapping[str, str],
    workloads: WorkloadIndex,
    nodes: SpreadNodes,
    exempt: Mapping[int, int] = MappingProxyType({}),
) -> list[DomainFilter]:
    """Return one filter per hard constraint, for the domains within `maxSkew`. Nodes without a domain fail.

    `exempt` says by slot how many more workloads the node's domain takes regardless of the skew.
    """
    constraints = hard(constraints)
    topologies = [nodes.topology.domains(constraint.topology_key) for constraint in constraints]
    found = []
    for constraint, domain_of in zip(constraints, topologies, strict=True):

        def counted(constraint: SpreadConstraint = constraint) -> Mask:
            return _eligible(constraint, nodes) & _in_all_topologies(topologies, len(nodes.topology))

        counter = workloads.cached_counter(_query_name("hard", constraint, namespace, nodes), domain_of)
        if counter is None:
            counter = workloads.get_counter(_query("hard", constraint, namespace, nodes), domain_of, counted)
        sums = workloads.sums(counter)
        limit_for = partial(_limit, constraint, counter.present, int(selects(constraint, labels)))
        limit = limit_for(sums)
        limits_for = _with_exemptions(limit_for, sums, domain_of, exempt) if exempt else limit_for
        passes = sums <= (limits_for(sums) if exempt else limit)
        passes[-1] = False
        found.append(DomainFilter(domain_of, passes, counter, limit, limits_for))
    return found


def spread_score(
    constraints: Sequence[SpreadConstraint],
    namespace: str,
    workloads: WorkloadIndex,
    nodes: SpreadNodes,
    candidates: Mask,
) -> tuple[Int64s, Mask]:
    """Return each node's raw score, where lower is better, and the mask of the nodes that are scored.

    A constraint is weighted by ln(domains + 2), because more domains have fewer workloads each.

    Args:
        constraints: Only the soft ones are used.
        namespace: The namespace of the incoming workload.
        workloads: The existing workloads.
        nodes: All nodes.
        candidates: The feasible nodes.
    """
    constraints = soft(constraints)
    topologies = [nodes.topology.domains(constraint.topology_key) for constraint in constraints]
    inside = _in_all_topologies(topologies, len(nodes.topology))
    scored = candidates & inside
    total = np.zeros(len(nodes.topology), dtype=np.int64)
    for constraint, domain_of in zip(constraints, topologies, strict=True):
        if constraint.topology_key == NODE_LABEL:
            counter = workloads.get_counter(_query("hosts", constraint, namespace, nodes), nodes.topology.per_node())
            matches_in_domain = workloads.sums(counter)[:-1]
            domain_count = int(scored.sum())
        else:

            def counted(constraint: SpreadConstraint = constraint) -> Mask:
                return _eligible(constraint, nodes) & inside

            counter = workloads.get_counter(_query("soft", constraint, namespace, nodes), domain_of, counted)
            matches_in_domain = workloads.sums(counter)[domain_of]
            domain_count = int(np.count_nonzero(np.bincount(domain_of[scored] + 1)))
        penalty = matches_in_domain * _weight(domain_count) + (constraint.max_skew - 1) * _FIXED
        total += np.where(domain_of >= 0, penalty, 0)
    return total // _FIXED, scored


@lru_cache(maxsize=1024)
def _weight(size: int) -> int:
    """Return ln(size + 2) in fixed point. `decimal` gives the same digits on every machine."""
    return int(Decimal(size + 2).ln(Context(prec=30)) * _FIXED)


def _limit(constraint: SpreadConstraint, present: Int64s, incoming: int, sums: Int64s) -> int:
    """Return the highest count at which a domain can take `incoming` more workloads."""
    return _min_count(constraint, sums, present) + constraint.max_skew - incoming


def _with_exemptions(
    limit_for: Callable[[Int64s], int], sums: Int64s, domain_of: Int64s, exempt: Mapping[int, int]
) -> Callable[[Int64s], int | Int64s]:
    """Return a limit for each domain that is high enough for the `exempt` workloads on top of the current `sums`."""
    by_domain = np.zeros_like(sums)
    np.add.at(by_domain, domain_of[list(exempt)], list(exempt.values()))
    at_least = np.where(by_domain > 0, sums + by_domain - 1, -1)
    return lambda later_sums: np.maximum(limit_for(later_sums), at_least)


def _min_count(constraint: SpreadConstraint, sums: Int64s, present: Int64s) -> int:
    """Return the smallest count of any domain, or 0 if there are fewer than `minDomains` domains."""
    if len(present) < (constraint.min_domains or 1):
        return 0
    counts = sums.take(present)
    return counts.item(counts.argmin())  # faster than `min` on a few zones


def _in_all_topologies(topologies: Sequence[Int64s], count: int) -> Mask:
    """Return the nodes that have a domain for every constraint."""
    inside = np.ones(count, dtype=bool)
    for domain_of in topologies:
        inside &= domain_of >= 0
    return inside


def _eligible(constraint: SpreadConstraint, nodes: SpreadNodes) -> Mask:
    """Return the nodes that count under the constraint's inclusion policies."""
    counted = np.ones(len(nodes.topology), dtype=bool)
    if constraint.node_affinity_policy == "Honor":
        counted &= nodes.matching()
    if constraint.node_taints_policy == "Honor":
        counted &= nodes.tolerable()
    return counted


def selects(constraint: SpreadConstraint, labels: Mapping[str, str]) -> bool:
    """Return whether the constraint counts a workload of its namespace that has these labels."""
    selector = constraint.label_selector
    return selector is not None and matches(selector.requirements(), labels)


def _query_name(kind: str, constraint: SpreadConstraint, namespace: str, nodes: SpreadNodes) -> Hashable:
    # The constraint alone is not enough. After a snapshot, jobs with different eligible nodes can share one.
    return kind, id(constraint), namespace, id(nodes.rules), nodes.admission


def _query(kind: str, constraint: SpreadConstraint, namespace: str, nodes: SpreadNodes) -> CountQuery:
    return CountQuery(
        _query_name(kind, constraint, namespace, nodes),
        nodes.rules,
        lambda group: int(group.namespace == namespace and selects(constraint, group.labels)),
        required_labels(constraint.label_selector) or [namespace_key(namespace)],
        counts_held=True,
    )
