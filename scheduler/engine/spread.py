"""Spreading: workloads of a kind evenly over the domains of a topology.

Owns: Kubernetes' topology spread constraints: hard ones as a filter, soft ones as a score.
Must not know: which nodes other filters leave, other than by what it is given.

*Skew* of a domain: the workloads it would have with the newcomer, less those of the domain that has the fewest.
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
    """The nodes as spreading sees them; what a request says of them is asked when a count has to be made.

    Args:
        topology: their domains.
        wanted: which are in the newcomer's required node affinity.
        tolerable: which are without hard taints that the newcomer does not tolerate.
    """

    def __init__(self, topology: Topology, wanted: Callable[[], Flags], tolerable: Callable[[], Flags]) -> None:
        self.topology = topology
        self.wanted = wanted
        self.tolerable = tolerable


def hard(constraints: Sequence[SpreadConstraint]) -> tuple[SpreadConstraint, ...]:
    """Those that must hold."""
    return tuple(each for each in constraints if each.when_unsatisfiable == "DoNotSchedule")


def soft(constraints: Sequence[SpreadConstraint]) -> tuple[SpreadConstraint, ...]:
    """Those that should."""
    return tuple(each for each in constraints if each.when_unsatisfiable == "ScheduleAnyway")


def limits(
    constraints: Sequence[SpreadConstraint],
    namespace: str,
    labels: Mapping[str, str],
    crowd: Crowd,
    nodes: Nodes,
) -> list[Sieve]:
    """Domains that would not get too many, one sieve a hard constraint; nodes in no domain do not pass."""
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
    """How crowded each candidate is with its like, and which candidates count at all.

    Constraints over many domains weigh more: ln(domains + 2), since each domain then has fewer.

    Args:
        constraints: the soft ones are looked at.
        namespace: of the newcomer.
        crowd: what is there.
        nodes: all nodes.
        candidates: those that passed the filters.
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
    """ln(size + 2) in fixed point; `decimal` gives the same digits on every machine."""
    return int(Decimal(size + 2).ln(Context(prec=30)) * _FIXED)


def _fewest(constraint: SpreadConstraint, sums: Int64s, present: Int64s) -> int:
    """The least that a domain has; 0 while there are fewer domains than there should be."""
    return int(sums.take(present).min()) if len(present) >= (constraint.min_domains or 1) else 0


def _everywhere(places: Sequence[Int64s], count: int) -> Flags:
    """Nodes that are in a domain of every constraint."""
    inside = np.ones(count, dtype=bool)
    for place in places:
        inside &= place >= 0
    return inside


def _eligible(constraint: SpreadConstraint, nodes: Nodes) -> Flags:
    """Nodes whose workloads and domains count."""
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
    """The workloads that the constraint is about."""
    label = label_of(constraint.label_selector)
    return Question(
        _name(kind, constraint, namespace),
        constraint,
        lambda group: int(group.namespace == namespace and _selects(constraint, group.labels)),
        None if label is None else [label],
    )
