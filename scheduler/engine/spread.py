"""Kubernetes' topology spread constraints: hard ones filter nodes, soft ones score them.

The skew of a domain is its number of matching workloads, including the incoming one, minus that of the emptiest domain.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from decimal import Context, Decimal
from functools import lru_cache
from typing import Final

import numpy as np

from scheduler.engine.groups import Crowd, Question, Sieve, label_of
from scheduler.engine.selectors import Flags, Int64s, Topology, matches
from scheduler.model import SpreadConstraint

HOSTNAME: Final = "kubernetes.io/hostname"
_FIXED: Final = 1 << 32


class Nodes:
    """The nodes for a spread calculation. The masks are computed only if a counter has to be built.

    Args:
        topology: The nodes' domains.
        matching: Returns the nodes that match the request's node affinity, selector and pool.
        tolerable: Returns the nodes without an untolerated hard taint.
    """

    def __init__(self, topology: Topology, wanted: Callable[[], Flags], tolerable: Callable[[], Flags]) -> None:
        self.topology = topology
        self.wanted = wanted
        self.tolerable = tolerable


def hard(constraints: Sequence[SpreadConstraint]) -> tuple[SpreadConstraint, ...]:
    """Return the DoNotSchedule constraints."""
    return tuple(each for each in constraints if each.when_unsatisfiable == "DoNotSchedule")


def soft(constraints: Sequence[SpreadConstraint]) -> tuple[SpreadConstraint, ...]:
    """Return the ScheduleAnyway constraints."""
    return tuple(each for each in constraints if each.when_unsatisfiable == "ScheduleAnyway")


def limits(
    constraints: Sequence[SpreadConstraint],
    namespace: str,
    labels: Mapping[str, str],
    crowd: Crowd,
    nodes: Nodes,
) -> list[Sieve]:
    """Return one filter per hard constraint, for the domains within `maxSkew`. Nodes without a domain fail."""
    constraints = hard(constraints)
    places = [nodes.topology.domains(each.topology_key) for each in constraints]
    found = []
    for each, place in zip(constraints, places, strict=True):

        def counted(constraint: SpreadConstraint = each) -> Flags:
            return _eligible(constraint, nodes) & _everywhere(places, len(nodes.topology))

        tally = crowd.known(_name("hard", each, namespace), place)
        if tally is None:
            tally = crowd.tally(_alike("hard", each, namespace), place, counted)
        sums = crowd.sums(tally)
        most = _fewest(each, sums, tally.present) + each.max_skew - int(_selects(each, labels))
        passes = sums <= most
        passes[-1] = False
        found.append(Sieve(place, passes, tally, most))
    return found


def crowding(
    constraints: Sequence[SpreadConstraint],
    namespace: str,
    crowd: Crowd,
    nodes: Nodes,
    candidates: Flags,
) -> tuple[Int64s, Flags]:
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
    places = [nodes.topology.domains(each.topology_key) for each in constraints]
    inside = _everywhere(places, len(nodes.topology))
    scored = candidates & inside
    total = np.zeros(len(nodes.topology), dtype=np.int64)
    for each, place in zip(constraints, places, strict=True):
        if each.topology_key == HOSTNAME:
            near = crowd.sums(crowd.tally(_alike("hosts", each, namespace), nodes.topology.each()))[:-1]
            size = int(scored.sum())
        else:

            def counted(constraint: SpreadConstraint = each) -> Flags:
                return _eligible(constraint, nodes) & inside

            near = crowd.sums(crowd.tally(_alike("soft", each, namespace), place, counted))[place]
            size = int(np.count_nonzero(np.bincount(place[scored] + 1)))
        total += np.where(place >= 0, near * _weight(size) + (each.max_skew - 1) * _FIXED, 0)
    return total // _FIXED, scored


@lru_cache(maxsize=1024)
def _weight(size: int) -> int:
    """Return ln(size + 2) in fixed point. `decimal` gives the same digits on every machine."""
    return int(Decimal(size + 2).ln(Context(prec=30)) * _FIXED)


def _fewest(constraint: SpreadConstraint, sums: Int64s, present: Int64s) -> int:
    """Return the smallest count of any domain, or 0 if there are fewer than `minDomains` domains."""
    return int(sums.take(present).min()) if len(present) >= (constraint.min_domains or 1) else 0


def _everywhere(places: Sequence[Int64s], count: int) -> Flags:
    """Return the nodes that have a domain for every constraint."""
    inside = np.ones(count, dtype=bool)
    for place in places:
        inside &= place >= 0
    return inside


def _eligible(constraint: SpreadConstraint, nodes: Nodes) -> Flags:
    """Return the nodes that count under the constraint's inclusion policies."""
    counted = np.ones(len(nodes.topology), dtype=bool)
    if constraint.node_affinity_policy == "Honor":
        counted &= nodes.wanted()
    if constraint.node_taints_policy == "Honor":
        counted &= nodes.tolerable()
    return counted


def _selects(constraint: SpreadConstraint, labels: Mapping[str, str]) -> bool:
    selector = constraint.label_selector
    return selector is not None and matches(selector.requirements(), labels)


def _name(kind: str, constraint: SpreadConstraint, namespace: str) -> Hashable:
    return kind, id(constraint), namespace


def _alike(kind: str, constraint: SpreadConstraint, namespace: str) -> Question:
    """Return the query for the workloads that the constraint selects."""
    label = label_of(constraint.label_selector)
    return Question(
        _name(kind, constraint, namespace),
        constraint,
        lambda group: int(group.namespace == namespace and _selects(constraint, group.labels)),
        None if label is None else [label],
    )
