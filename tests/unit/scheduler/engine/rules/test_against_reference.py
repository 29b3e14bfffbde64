"""Compare node affinity, pod affinity and topology spread with simple reference implementations."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from scheduler.engine import selection
from scheduler.engine.assume_cache import Assumption
from scheduler.engine.filters import FILTERS, FITS, verdicts
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules.domain_counts import WorkloadGroup, WorkloadIndex
from scheduler.engine.rules.pod_affinity import IncomingWorkload
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.scores import UNIT
from scheduler.engine.selection import place, preference_scores
from scheduler.model.types import (
    LabelSelector,
    NodeTerm,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    Requirement,
    SpreadConstraint,
    Taint,
    TaintEffect,
    WeightedNodeTerm,
    WeightedPodAffinityTerm,
)
from tests.support.budget import examples
from tests.support.scheduler.score_table import decide

KEYS = ("zone", "rack")


@dataclass
class Node:
    name: str
    labels: dict[str, str]
    tainted: bool
    workloads: list[tuple[str, IncomingWorkload]] = field(default_factory=list)


@dataclass(frozen=True)
class Job:
    id: str
    new: IncomingWorkload
    rules: PlacementRules


def holds(row: Requirement, labels: dict[str, str]) -> bool:
    have = labels.get(row.key)
    if row.operator == "In":
        return have in row.values
    if row.operator == "NotIn":
        return have not in row.values
    if row.operator == "Exists":
        return have is not None
    if row.operator == "DoesNotExist":
        return have is None
    if have is None or not have.isdigit():
        return False
    return int(have) > int(row.values[0]) if row.operator == "Gt" else int(have) < int(row.values[0])


def selects(selector: LabelSelector | None, labels: Any) -> bool:
    return selector is not None and all(holds(row, dict(labels)) for row in selector.requirements())


def in_term(node: Node, term: NodeTerm) -> bool:
    named = all((node.name in row.values) == (row.operator == "In") for row in term.match_fields)
    return named and all(holds(row, node.labels) for row in term.match_expressions)


def wanted(node: Node, job: Job) -> bool:
    terms = job.rules.node_terms
    return terms is None or any(in_term(node, term) for term in terms)


def means(term: PodAffinityTerm, owner: IncomingWorkload, other: IncomingWorkload) -> bool:
    there = term.namespaces or (owner.namespace,)
    return other.namespace in there and selects(term.label_selector, other.labels)


def domain(nodes: list[Node], node: Node, key: str) -> list[Node]:
    """The nodes in the domain of `node`."""
    here = node.labels.get(key)
    return [other for other in nodes if here is not None and other.labels.get(key) == here]


def spread_holds(nodes: list[Node], node: Node, job: Job) -> bool:
    constraints = [constraint for constraint in job.rules.spread if constraint.when_unsatisfiable == "DoNotSchedule"]
    for spread in constraints:
        if spread.topology_key not in node.labels:
            return False
        counted = [
            other
            for other in nodes
            if all(constraint.topology_key in other.labels for constraint in constraints)
            and (spread.node_affinity_policy == "Ignore" or wanted(other, job))
            and (spread.node_taints_policy == "Ignore" or not other.tainted)
        ]
        sizes: dict[str, int] = {}
        for other in counted:
            alike = [
                new
                for _, new in other.workloads
                if new.namespace == job.new.namespace and selects(spread.label_selector, new.labels)
            ]
            value = other.labels[spread.topology_key]
            sizes[value] = sizes.get(value, 0) + len(alike)
        least = min(sizes.values()) if len(sizes) >= (spread.min_domains or 1) else 0
        mine = sizes.get(node.labels[spread.topology_key], 0) + selects(spread.label_selector, job.new.labels)
        if mine - least > spread.max_skew:
            return False
    return True


def near_holds(nodes: list[Node], node: Node, job: Job) -> bool:
    terms = job.rules.pod_affinity.required
    if any(term.topology_key not in node.labels for term in terms):
        return False

    def found(term: PodAffinityTerm, around: list[Node]) -> bool:
        return any(all(means(term, job.new, new) for term in terms) for other in around for _, new in other.workloads)

    if all(found(term, domain(nodes, node, term.topology_key)) for term in terms):
        return True
    anywhere = any(found(term, [other for other in nodes if term.topology_key in other.labels]) for term in terms)
    return not anywhere and all(means(term, job.new, job.new) for term in terms)


def apart_holds(nodes: list[Node], node: Node, job: Job) -> bool:
    for term in job.rules.pod_affinity.required_anti:
        for other in domain(nodes, node, term.topology_key):
            if any(means(term, job.new, new) for _, new in other.workloads):
                return False
    for other in nodes:
        for _, new in other.workloads:
            for term in new.rules.required_anti:
                if means(term, new, job.new) and other in domain(nodes, node, term.topology_key):
                    return False
    return True


def first_failing(nodes: list[Node], node: Node, job: Job) -> str | None:
    if not wanted(node, job):
        return "node-affinity"
    if node.tainted:
        return "taints"
    if not spread_holds(nodes, node, job):
        return "topology-spread"
    if not near_holds(nodes, node, job):
        return "affinity"
    return None if apart_holds(nodes, node, job) else "anti-affinity"


def affinity_score(nodes: list[Node], node: Node, job: Job) -> int:
    """Sum the weights of the matching preferred affinity and anti-affinity terms, in both directions."""
    total = 0
    for other in nodes:
        for _, new in other.workloads:
            for sign, own, theirs in (
                (1, job.rules.pod_affinity.preferred, new.rules.preferred),
                (-1, job.rules.pod_affinity.preferred_anti, new.rules.preferred_anti),
            ):
                for own_term in own:
                    term = own_term.pod_affinity_term
                    if means(term, job.new, new) and other in domain(nodes, node, term.topology_key):
                        total += sign * own_term.weight
                for their_term in theirs:
                    term = their_term.pod_affinity_term
                    if means(term, new, job.new) and other in domain(nodes, node, term.topology_key):
                        total += sign * their_term.weight
            for term in new.rules.required:
                if means(term, new, job.new) and other in domain(nodes, node, term.topology_key):
                    total += 1
    return total


def world_of(nodes: list[Node], jobs: list[Job]) -> ClusterView:
    labels: dict[tuple[str, str], dict[int, None]] = {}
    taints: dict[Taint, dict[int, None]] = {}
    groups = {job.id: WorkloadGroup(job.new.namespace, job.new.labels, {}, job.new.rules) for job in jobs}
    for slot, node in enumerate(nodes):
        for label in node.labels.items():
            labels.setdefault(label, {})[slot] = None
        if node.tainted:
            taints.setdefault(Taint("k", "", TaintEffect.NO_SCHEDULE), {})[slot] = None
        for job, new in node.workloads:
            group = groups[job]
            counts = {**group.counts, slot: group.counts.get(slot, 0) + 1}
            groups[job] = WorkloadGroup(new.namespace, new.labels, counts, new.rules)
    ones = np.ones(len(nodes), dtype=bool)
    used = np.array([len(node.workloads) for node in nodes], dtype=np.int64)
    return ClusterView(
        names=[node.name for node in nodes],
        capacity=tuple(np.full(len(nodes), 1000, dtype=np.int64) for _ in range(4)),
        used=(used,) * 4,
        generations=[1] * len(nodes),
        ready=ones,
        present=ones,
        ports={},
        labels=labels,
        taints=taints,
        workloads=WorkloadIndex(groups),
    )


def request_of(nodes: list[Node], job: Job, number: int) -> PlacementRequest:
    peers = {slot: sum(name == job.id for name, _ in node.workloads) for slot, node in enumerate(nodes)}
    return PlacementRequest(
        f"{job.id}.{number}",
        (1, 1, 1, 0),
        peers={slot: count for slot, count in peers.items() if count},
        rules=job.rules,
        incoming=job.new,
    )


def texts(*choices: str) -> st.SearchStrategy[tuple[str, ...]]:
    return st.lists(st.sampled_from(choices), min_size=1, max_size=2, unique=True).map(tuple)


node_rows = st.one_of(
    st.builds(Requirement, st.sampled_from(KEYS), st.sampled_from(["In", "NotIn"]), texts("1", "2", "3")),
    st.builds(Requirement, st.sampled_from(KEYS), st.sampled_from(["Exists", "DoesNotExist"])),
    st.builds(Requirement, st.sampled_from(KEYS), st.sampled_from(["Gt", "Lt"]), st.just(("2",))),
)
name_rows = st.builds(
    Requirement, st.just("metadata.name"), st.sampled_from(["In", "NotIn"]), st.sampled_from([("n0",), ("n1",)])
)
node_terms = st.one_of(
    st.builds(NodeTerm, st.lists(node_rows, min_size=1, max_size=2).map(tuple)),
    st.builds(NodeTerm, st.just(()), st.lists(name_rows, min_size=1, max_size=1).map(tuple)),
)
selectors = st.one_of(
    st.just(LabelSelector()),
    st.builds(LabelSelector, st.dictionaries(st.just("app"), st.sampled_from(["x", "y"]), max_size=1)),
    st.builds(
        LabelSelector,
        st.just({}),
        st.tuples(st.builds(Requirement, st.just("app"), st.sampled_from(["NotIn", "In"]), texts("x", "y"))),
    ),
)
terms = st.builds(PodAffinityTerm, st.sampled_from(KEYS), selectors, st.sampled_from([(), (), ("p",), ("p", "q")]))
few = st.lists(terms, max_size=1).map(tuple)
weighted = st.lists(st.builds(WeightedPodAffinityTerm, st.integers(1, 9), terms), max_size=1).map(tuple)
policies = st.sampled_from(["Honor", "Ignore"])
constraints = st.builds(
    SpreadConstraint,
    st.sampled_from(KEYS),
    st.integers(1, 2),
    st.sampled_from(["DoNotSchedule", "ScheduleAnyway"]),
    selectors,
    st.sampled_from([None, None, 2, 3]),
    policies,
    policies,
)
rules = st.builds(
    PlacementRules,
    st.just(()),
    st.one_of(st.none(), st.lists(node_terms, max_size=2).map(tuple)),
    st.lists(st.builds(WeightedNodeTerm, st.integers(1, 9), node_terms), max_size=2).map(tuple),
    st.builds(PodAffinityRules, few, few, weighted, weighted),
    st.lists(constraints, max_size=2).map(tuple),
)


@st.composite
def situations(draw: st.DrawFn) -> tuple[list[Node], list[Job]]:
    jobs = []
    for name in "abc":
        asked = draw(st.one_of(st.just(PlacementRules()), rules))
        new = IncomingWorkload(
            draw(st.sampled_from(["p", "q"])), {"app": draw(st.sampled_from(["x", "y"]))}, asked.pod_affinity
        )
        jobs.append(Job(name, new, asked))
    nodes = []
    for number in range(draw(st.integers(1, 5))):
        labels = draw(st.fixed_dictionaries({}, optional={key: st.sampled_from(["1", "2", "3"]) for key in KEYS}))
        there = draw(st.lists(st.sampled_from(jobs), max_size=2))
        nodes.append(Node(f"n{number}", labels, draw(st.integers(0, 5)) == 0, [(job.id, job.new) for job in there]))
    return nodes, jobs


@settings(max_examples=examples(200), deadline=None)
@given(situations())
def test_each_node_is_given_the_first_rule_it_fails(situation: tuple[list[Node], list[Job]]) -> None:
    nodes, jobs = situation
    world = world_of(nodes, jobs)
    for job in jobs:
        found = verdicts(world, request_of(nodes, job, 0), world.used)
        names = [None if code == FITS else FILTERS[code] for code in found]
        assert names == [first_failing(nodes, node, job) for node in nodes], job


@settings(max_examples=examples(150), deadline=None)
@given(
    situations(), st.lists(st.integers(0, 2), min_size=1, max_size=6), st.sampled_from([1, 8]), st.sampled_from([1, 4])
)
def test_score_table_matches_uncached_placement(
    situation: tuple[list[Node], list[Job]], order: list[int], tries: int, few: int
) -> None:
    nodes, jobs = situation
    table = ScoreTable(world_of(nodes, jobs))
    with table.cache.counting_assumed(), patch.object(selection, "_TRIES", tries):
        decide_in_order(table, nodes, jobs, order)


def decide_in_order(table: ScoreTable, nodes: list[Node], jobs: list[Job], order: list[int]) -> None:
    first = {job.id: request_of(nodes, job, 0) for job in jobs}
    for number, choice in enumerate(order):
        job = jobs[choice]
        expected = place(world_of(nodes, jobs), request_of(nodes, job, number))
        request = replace(first[job.id], allocation=f"{job.id}.{number}")  # peers as they were when the table was made
        decision = decide(table, job.id, request)
        assert decision == expected
        if decision.slot is not None:
            table.cache.assume(Assumption(job.id, request, decision.slot))
            nodes[decision.slot].workloads.append((job.id, job.new))


def test_full_node_does_not_affect_preference_normalization() -> None:
    def others(app: str) -> WeightedPodAffinityTerm:
        return WeightedPodAffinityTerm(10, PodAffinityTerm("zone", LabelSelector({"app": app})))

    kinds = {app: IncomingWorkload("p", {"app": app}, PodAffinityRules()) for app in ("liked", "disliked", "any")}
    wish = PlacementRules(
        pod_affinity=PodAffinityRules(preferred=(others("liked"),), preferred_anti=(others("disliked"),))
    )
    jobs = [Job("new", IncomingWorkload("p", {"app": "new"}, wish.pod_affinity), wish)]
    jobs += [Job(app, new, PlacementRules()) for app, new in kinds.items()]
    nodes = [Node(f"n{number}", {"zone": str(number)}, False) for number in range(3)]
    nodes[0].workloads = [("disliked", kinds["disliked"])] * 1000  # full, and with by far the worst score
    nodes[1].workloads = [("liked", kinds["liked"])] + [("any", kinds["any"])] * 500
    table, asked = ScoreTable(world_of(nodes, jobs)), request_of(nodes, jobs[0], 0)
    with table.cache.counting_assumed():
        assert decide(table, "new", asked) == place(world_of(nodes, jobs), asked)


@settings(max_examples=examples(100), deadline=None)
@given(situations())
def test_preferred_pod_affinity_counts_in_both_directions(situation: tuple[list[Node], list[Job]]) -> None:
    nodes, jobs = situation
    world = world_of(nodes, jobs)
    for job in jobs:
        request = request_of(nodes, job, 0)
        fits = verdicts(world, request, world.used) == FITS
        parts = preference_scores(world, request, fits)
        asked = job.rules.pod_affinity
        if asked.preferred or asked.preferred_anti:
            raw = [affinity_score(nodes, node, job) for node, passes in zip(nodes, fits, strict=True) if passes]
            low, span = min(raw, default=0), max(raw, default=0) - min(raw, default=0)
            scaled = [(score - low) * UNIT // span if span else 0 for score in raw]
            assert parts["neighbour-preference"][fits].tolist() == scaled
        if job.rules.node_preferences:
            whole = sum(preference.weight for preference in job.rules.node_preferences)
            for slot, node in enumerate(nodes):
                got = sum(
                    preference.weight
                    for preference in job.rules.node_preferences
                    if in_term(node, preference.preference)
                )
                assert int(parts["node-preference"][slot]) == got * UNIT // whole
