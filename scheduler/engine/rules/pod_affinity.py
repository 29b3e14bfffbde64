"""Kubernetes' inter-pod affinity and anti-affinity, in both directions, for all nodes at once."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

import numpy as np
from msgspec import Struct

from scheduler.engine.rules.domain_counts import (
    CountQuery,
    DomainFilter,
    Effect,
    Weigh,
    WorkloadGroup,
    WorkloadIndex,
    namespace_key,
    preferred_terms,
    required_labels,
    targets_for,
)
from scheduler.engine.rules.selectors import Int64s, Mask, Topology
from scheduler.model.types import PodAffinityRules, PodAffinityTerm, matches

Namespaces = Callable[[str], Mapping[str, str] | None]
"""Returns the labels of a namespace, or None if it does not exist."""


class IncomingWorkload(Struct, frozen=True, gc=False):
    """The workload to place, as affinity and spread rules see it."""

    namespace: str
    labels: Mapping[str, str]
    rules: PodAffinityRules = PodAffinityRules()
    job: str = ""
    group: str = ""
    """The group that it will count in, if that is not its job's. See `WorkloadIndex.split`."""

    def as_group(self) -> WorkloadGroup:
        """Return an empty group of such workloads."""
        return WorkloadGroup(self.namespace, self.labels, {}, self.rules)


class AffinityContext(Struct, frozen=True):
    """The topology, the existing workloads and the namespaces."""

    topology: Topology
    workloads: WorkloadIndex
    namespaces: Namespaces


def term_matches(
    term: PodAffinityTerm, owner: str, namespace: str, labels: Mapping[str, str], namespace_labels: Namespaces
) -> bool:
    """Return whether a term declared in namespace `owner` selects a workload with this namespace and labels."""
    if term.label_selector is None or not _covers(term, owner, namespace, namespace_labels):
        return False
    return matches(term.label_selector.requirements(), labels)


def _covers(term: PodAffinityTerm, owner: str, namespace: str, namespace_labels: Namespaces) -> bool:
    """Return whether a term declared in namespace `owner` applies to the workloads of `namespace`."""
    if not term.namespaces and term.namespace_selector is None:
        return namespace == owner
    if namespace in term.namespaces:
        return True
    chosen = () if term.namespace_selector is None else term.namespace_selector.requirements()
    if not chosen:
        return term.namespace_selector is not None  # an empty selector matches all namespaces, a missing one none
    its_labels = namespace_labels(namespace)
    return its_labels is not None and matches(chosen, its_labels)


def affinity_filters(new: IncomingWorkload, context: AffinityContext) -> list[DomainFilter]:
    """Return the filters of required affinity.

    The node's domain must contain a workload that matches all terms. If none exists anywhere and the incoming workload
    matches its own terms, any node with a domain passes.
    """
    found = _matching_domains(new, context)
    if _is_first(new, context, found):
        # Every entry passes but the last, which stands for the nodes without a domain.
        found = [(domain_of, np.arange(len(occupied)) < len(occupied) - 1) for domain_of, occupied in found]
    return [DomainFilter(domain_of, occupied) for domain_of, occupied in found]


def colocation_domains(new: IncomingWorkload, context: AffinityContext) -> list[Int64s]:
    """Return the topologies in which this first replica picks the domain for all. Empty if it is not the first."""
    found = _matching_domains(new, context)
    return [domain_of for domain_of, _ in found] if _is_first(new, context, found) else []


def preferred_colocation_domains(new: IncomingWorkload, context: AffinityContext) -> list[Int64s]:
    """Like `colocation_domains`, for preferred affinity. The topology with the smallest domains comes first."""
    found = []
    for number, term in enumerate(weighted.pod_affinity_term for weighted in new.rules.preferred):
        if term_matches(term, new.namespace, new.namespace, new.labels, context.namespaces):
            query = CountQuery(
                ("rather", id(new), number), new, _weigh_matches(term, new, context.namespaces), _index_keys(term, new)
            )
            empty = _empty_domains(query, term.topology_key, context)
            if empty.passes.all() and (empty.domain_of >= 0).any():
                found.append(empty.domain_of)
    return sorted(found, key=lambda domain_of: np.count_nonzero(domain_of >= 0) / (int(domain_of.max()) + 1))


def exclusive_domains(new: IncomingWorkload, context: AffinityContext) -> list[Int64s]:
    """Return the topologies in which the workload has anti-affinity to itself."""
    own = (new.namespace, new.namespace, new.labels, context.namespaces)
    return [context.topology.domains(term.topology_key) for term in new.rules.required_anti if term_matches(term, *own)]


def _matching_domains(new: IncomingWorkload, context: AffinityContext) -> list[tuple[Int64s, Mask]]:
    """For each topology, return the nodes' domains and the domains with a workload that matches all required terms."""
    terms, namespace_labels, found = new.rules.required, context.namespaces, []
    for key in dict.fromkeys(term.topology_key for term in terms):
        query = CountQuery(
            ("near", id(new), key),
            new,
            lambda group: int(_all_match(terms, new, group, namespace_labels)),
            _index_keys(terms[0], new),
        )
        domain_of = context.topology.domains(key)
        found.append((domain_of, context.workloads.sums(context.workloads.get_counter(query, domain_of)) > 0))
    return found


def _is_first(new: IncomingWorkload, context: AffinityContext, found: list[tuple[Int64s, Mask]]) -> bool:
    """Return whether no existing workload matches the required terms, but the incoming one does."""
    if not found or any(occupied.any() for _, occupied in found):
        return False
    return has_self_affinity(new, context.namespaces)


def has_self_affinity(new: IncomingWorkload | WorkloadGroup, namespace_labels: Namespaces) -> bool:
    """Return whether the workload has required affinity and matches all its own terms."""
    terms = new.rules.required
    return bool(terms) and all(
        term_matches(term, new.namespace, new.namespace, new.labels, namespace_labels) for term in terms
    )


def anti_affinity_filters(new: IncomingWorkload, context: AffinityContext) -> list[DomainFilter]:
    """Return the filters of the incoming workload's required anti-affinity."""
    found = []
    for number, term in enumerate(new.rules.required_anti):
        weigh = _weigh_matches(term, new, context.namespaces)
        query = CountQuery(
            ("apart", id(new), number), new, weigh, _index_keys(term, new), counts_held=True, shared_except=new.job
        )
        found.append(_empty_domains(query, term.topology_key, context))
    return found


def existing_anti_affinity_filters(new: IncomingWorkload, context: AffinityContext) -> list[DomainFilter]:
    """Return the filters of existing workloads' anti-affinity to the incoming one."""
    found = []
    for key in _topologies_of_others("repels", new, context):
        index_keys = [(target, key) for target in targets_for("repels", new.namespace, new.labels)]
        weigh = _weigh_anti_affinity(new, key, context.namespaces)
        query = CountQuery(("opposed", id(new), key), new, weigh, index_keys, counts_held=True, shared_except=new.job)
        found.append(_empty_domains(query, key, context))
    return found


def preference_score(new: IncomingWorkload, context: AffinityContext) -> Int64s:
    """Return each node's raw score: preferred affinity weights minus anti-affinity weights, in both directions.

    An existing workload's required affinity to the incoming one has weight 1.
    """
    total = np.zeros(len(context.topology), dtype=np.int64)
    terms = [term for _, term in preferred_terms(new.rules)]
    own = (term.topology_key for term in terms if term.topology_key in context.topology.by_key)
    by_term = [_index_keys(term, new) for term in terms]
    for key in dict.fromkeys((*own, *_topologies_of_others("scores", new, context))):
        index_keys: list[Hashable] | None = None  # any group can count, unless every term has index keys
        if None not in by_term:
            index_keys = [(target, key) for target in targets_for("scores", new.namespace, new.labels)]
            index_keys += [index_key for keys in by_term for index_key in keys or ()]
        query = CountQuery(("liked", id(new), key), new, _weigh_preferences(new, key, context.namespaces), index_keys)
        domain_of = context.topology.domains(key)
        total += context.workloads.sums(context.workloads.get_counter(query, domain_of))[domain_of]
    return total


def _topologies_of_others(effect: Effect, new: IncomingWorkload, context: AffinityContext) -> list[str]:
    """Return the topology keys of the existing terms that may select the workload."""
    on_nodes: dict[str, None] = {}
    for keys in context.workloads.topologies(effect, new.namespace, new.labels):
        # Other jobs can invent any number of keys that no node has, and those have no effect.
        fewer, more = sorted((keys.keys(), context.topology.by_key.keys()), key=len)
        on_nodes |= {key: None for key in fewer if key in more}
    return list(on_nodes)


def _weigh_matches(term: PodAffinityTerm, new: IncomingWorkload, namespace_labels: Namespaces) -> Weigh:
    return lambda group: int(term_matches(term, new.namespace, group.namespace, group.labels, namespace_labels))


def _weigh_anti_affinity(new: IncomingWorkload, key: str, namespace_labels: Namespaces) -> Weigh:
    """Weigh a group by the number of its anti-affinity terms over `key` that select the incoming workload."""
    return lambda group: sum(
        term.topology_key == key and term_matches(term, group.namespace, new.namespace, new.labels, namespace_labels)
        for term in group.rules.required_anti
    )


def _weigh_preferences(new: IncomingWorkload, key: str, namespace_labels: Namespaces) -> Weigh:
    """Weigh a group by the preferred terms over `key` that match in either direction."""

    def total(terms: Iterable[tuple[int, PodAffinityTerm]], owner: str, other: IncomingWorkload | WorkloadGroup) -> int:
        return sum(
            weight
            for weight, term in terms
            if term.topology_key == key and term_matches(term, owner, other.namespace, other.labels, namespace_labels)
        )

    return lambda group: (
        total(preferred_terms(new.rules), new.namespace, group) + total(group.scoring_terms(), group.namespace, new)
    )


def _all_match(
    terms: Sequence[PodAffinityTerm], new: IncomingWorkload, group: WorkloadGroup, namespace_labels: Namespaces
) -> bool:
    return all(term_matches(term, new.namespace, group.namespace, group.labels, namespace_labels) for term in terms)


def _empty_domains(query: CountQuery, key: str, context: AffinityContext) -> DomainFilter:
    """Return a filter for the domains where the query counts nothing. Nodes without a domain pass."""
    domain_of = context.topology.domains(key)
    counter = context.workloads.get_counter(query, domain_of)
    return DomainFilter(domain_of, context.workloads.sums(counter) == 0, counter)


def _index_keys(term: PodAffinityTerm, new: IncomingWorkload) -> list[Hashable] | None:
    """Return the `CountQuery.index_keys` for a term of the incoming workload."""
    if labels := required_labels(term.label_selector):
        return list(labels)
    if term.namespace_selector is not None:
        return None
    return [namespace_key(name) for name in term.namespaces or (new.namespace,)]
