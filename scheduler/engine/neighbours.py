"""Kubernetes' inter-pod affinity and anti-affinity, in both directions, for all nodes at once."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

import numpy as np
from msgspec import Struct

from scheduler.engine.groups import Crowd, Group, Question, Sieve, Weigh, against, label_of
from scheduler.engine.selectors import Flags, Int64s, Topology, matches
from scheduler.model import Neighbours, NeighbourTerm

Namespaces = Callable[[str], Mapping[str, str] | None]
"""Returns the labels of a namespace, or None if it does not exist."""


class Newcomer(Struct, frozen=True, gc=False):
    """The workload to place, as affinity and spread rules see it."""

    namespace: str
    labels: Mapping[str, str]
    rules: Neighbours = Neighbours()


class Neighbourhood(Struct, frozen=True):
    """The topology, the existing workloads and the namespaces."""

    topology: Topology
    crowd: Crowd
    namespaces: Namespaces


def means(term: NeighbourTerm, owner: str, namespace: str, labels: Mapping[str, str], known: Namespaces) -> bool:
    """Return whether a term declared in namespace `owner` selects a workload with this namespace and labels."""
    if term.label_selector is None or not matches(term.label_selector.requirements(), labels):
        return False
    if not term.namespaces and term.namespace_selector is None:
        return namespace == owner
    if namespace in term.namespaces:
        return True
    chosen = () if term.namespace_selector is None else term.namespace_selector.requirements()
    if not chosen:
        return term.namespace_selector is not None
    its = known(namespace)
    return its is not None and matches(chosen, its)


def near(new: Newcomer, here: Neighbourhood) -> list[Sieve]:
    """Return the filters of required affinity.

    The node's domain must contain a workload that matches all terms. If none exists anywhere and the incoming workload
    matches its own terms, any node with a domain passes.
    """
    found = _beside_all(new, here)
    if _begins(new, here, found):
        found = [(place, np.arange(len(there)) < len(there) - 1) for place, there in found]
    return [Sieve(place, there) for place, there in found]


def gathers(new: Newcomer, here: Neighbourhood) -> list[Int64s]:
    """Return the topologies in which this first replica picks the domain for all. Empty if it is not the first."""
    found = _beside_all(new, here)
    return [place for place, _ in found] if _begins(new, here, found) else []


def rather_gathers(new: Newcomer, here: Neighbourhood) -> list[Int64s]:
    """Like `colocation_domains`, for preferred affinity. The topology with the smallest domains comes first."""
    found = []
    for number, term in enumerate(each.pod_affinity_term for each in new.rules.rather_near):
        if means(term, new.namespace, new.namespace, new.labels, here.namespaces):
            question = Question(("rather", id(new), number), new, _meant_by(term, new, here.namespaces), _marks(term))
            empty = _none_there(question, term.topology_key, here)
            if empty.passes.all() and (empty.place >= 0).any():
                found.append(empty.place)
    return sorted(found, key=lambda place: np.count_nonzero(place >= 0) / (int(place.max()) + 1))


def scatters(new: Newcomer, here: Neighbourhood) -> list[Int64s]:
    """Return the topologies in which the workload has anti-affinity to itself."""
    own = (new.namespace, new.namespace, new.labels, here.namespaces)
    return [here.topology.domains(term.topology_key) for term in new.rules.apart if means(term, *own)]


def _beside_all(new: Newcomer, here: Neighbourhood) -> list[tuple[Int64s, Flags]]:
    """For each topology, return the nodes' domains and the domains with a workload that matches all required terms."""
    terms, known, found = new.rules.near, here.namespaces, []
    for key in dict.fromkeys(term.topology_key for term in terms):
        question = Question(
            ("near", id(new), key), new, lambda group: int(_all_mean(terms, new, group, known)), _marks(terms[0])
        )
        place = here.topology.domains(key)
        found.append((place, here.crowd.sums(here.crowd.tally(question, place)) > 0))
    return found


def _begins(new: Newcomer, here: Neighbourhood, found: list[tuple[Int64s, Flags]]) -> bool:
    """Return whether no existing workload matches the required terms, but the incoming one does."""
    if not found or any(there.any() for _, there in found):
        return False
    return means_itself(new, here.namespaces)


def means_itself(new: Newcomer | Group, known: Namespaces) -> bool:
    """Return whether the workload has required affinity and matches all its own terms."""
    terms = new.rules.near
    return bool(terms) and all(means(term, new.namespace, new.namespace, new.labels, known) for term in terms)


def apart(new: Newcomer, here: Neighbourhood) -> list[Sieve]:
    """Return the filters of the incoming workload's required anti-affinity."""
    found = []
    for number, term in enumerate(new.rules.apart):
        question = Question(("apart", id(new), number), new, _meant_by(term, new, here.namespaces), _marks(term))
        found.append(_none_there(question, term.topology_key, here))
    return found


def unopposed(new: Newcomer, here: Neighbourhood) -> list[Sieve]:
    """Return the filters of existing workloads' anti-affinity to the incoming one."""
    found = []
    among = [against(None), *map(against, new.labels.items())]
    for key in here.crowd.apart_keys():
        question = Question(("opposed", id(new), key), new, _opposed(new, key, here.namespaces), among)
        found.append(_none_there(question, key, here))
    return found


def liking(new: Newcomer, here: Neighbourhood) -> Int64s:
    """Return each node's raw score: preferred affinity weights minus anti-affinity weights, in both directions.

    An existing workload's required affinity to the incoming one has weight 1.
    """
    total = np.zeros(len(here.topology), dtype=np.int64)
    for key in dict.fromkeys(term.topology_key for _, term in _own_and_theirs(new, here.crowd)):
        weigh = _weighed(new, key, here.namespaces)
        place = here.topology.domains(key)
        tally = here.crowd.tally(Question(("liked", id(new), key), new, weigh), place)
        total += here.crowd.sums(tally)[place]
    return total


def _own_and_theirs(new: Newcomer, crowd: Crowd) -> Iterable[tuple[int, NeighbourTerm]]:
    """Yield every weighted term that may affect the score."""
    yield from _preferring(new.rules)
    for group in crowd.ruled():
        yield from _preferring(group.rules)
        yield from ((1, term) for term in group.rules.near)


def _preferring(rules: Neighbours) -> Iterable[tuple[int, NeighbourTerm]]:
    """Yield the preferred terms with signed weights."""
    yield from ((each.weight, each.pod_affinity_term) for each in rules.rather_near)
    yield from ((-each.weight, each.pod_affinity_term) for each in rules.rather_apart)


def _meant_by(term: NeighbourTerm, new: Newcomer, known: Namespaces) -> Weigh:
    return lambda group: int(means(term, new.namespace, group.namespace, group.labels, known))


def _opposed(new: Newcomer, key: str, known: Namespaces) -> Weigh:
    """Weigh a group by the number of its anti-affinity terms over `key` that select the incoming workload."""
    return lambda group: sum(
        term.topology_key == key and means(term, group.namespace, new.namespace, new.labels, known)
        for term in group.rules.apart
    )


def _weighed(new: Newcomer, key: str, known: Namespaces) -> Weigh:
    """Weigh a group by the preferred terms over `key` that match in either direction."""

    def weigh(group: Group) -> int:
        total = 0
        for weight, term in _preferring(new.rules):
            if term.topology_key == key and means(term, new.namespace, group.namespace, group.labels, known):
                total += weight
        theirs = [*_preferring(group.rules), *((1, term) for term in group.rules.near)]
        for weight, term in theirs:
            if term.topology_key == key and means(term, group.namespace, new.namespace, new.labels, known):
                total += weight
        return total

    return weigh


def _all_mean(terms: Sequence[NeighbourTerm], new: Newcomer, group: Group, known: Namespaces) -> bool:
    return all(means(term, new.namespace, group.namespace, group.labels, known) for term in terms)


def _none_there(question: Question, key: str, here: Neighbourhood) -> Sieve:
    """Return a filter for the domains where the query counts nothing. Nodes without a domain pass."""
    place = here.topology.domains(key)
    tally = here.crowd.tally(question, place)
    return Sieve(place, here.crowd.sums(tally) == 0, tally)


def _marks(term: NeighbourTerm) -> list[Hashable] | None:
    """Return the `CountQuery.index_keys` for a term."""
    label = label_of(term.label_selector)
    return None if label is None else [label]
