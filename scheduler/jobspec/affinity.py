"""Validate a job's labels, affinity and topology spread constraints, and resolve them to `PlacementRules`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import PREFERRED, REQUIRED, Affinity, JobSpec, NodeAffinity, WorkloadAffinity
from scheduler.model.features.sites import SitePreferences
from scheduler.model.limits import JOB_REQUIREMENTS_MAX, JOB_TERMS_MAX, JOB_VALUES_MAX
from scheduler.model.types import (
    CPU_POLICY_LABEL,
    NAMESPACE_NAME,
    NO_RULES,
    REQUIREMENTS_MAX,
    LabelSelector,
    NodeTerm,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    Requirement,
    SpreadConstraint,
    WeightedPodAffinityTerm,
)
from scheduler.model.units import whole_number

RESERVED_PREFIX: Final = "skerry/"
NODE_NAME: Final = "metadata.name"
_HARD: Final = "DoNotSchedule"


def contradictory_key(requirements: Iterable[Requirement]) -> str:
    """Return the first label key whose requirements contradict each other, or "" if all can be met."""
    by_key: dict[str, list[Requirement]] = {}
    for requirement in requirements:
        by_key.setdefault(requirement.key, []).append(requirement)
    return next((key for key, group in by_key.items() if not (_met_if_absent(group) or _met_by_some_value(group))), "")


def _met_if_absent(group: Sequence[Requirement]) -> bool:
    """Return whether a missing label meets all requirements."""
    return all(requirement.operator in ("NotIn", "DoesNotExist") for requirement in group)


def _met_by_some_value(group: Sequence[Requirement]) -> bool:
    """Return whether some label value meets all requirements."""
    if any(requirement.operator == "DoesNotExist" for requirement in group):
        return False
    listed = next((requirement.values for requirement in group if requirement.operator == "In"), None)
    if listed is not None:
        return any(all(_matches(requirement, value) for requirement in group) for value in listed)
    above = [whole_number(requirement.values[0]) or 0 for requirement in group if requirement.operator == "Gt"]
    below = [whole_number(requirement.values[0]) or 0 for requirement in group if requirement.operator == "Lt"]
    return not above or not below or min(below) - max(above) > 1


def _matches(requirement: Requirement, value: str) -> bool:
    if requirement.operator in ("In", "NotIn"):
        return (value in requirement.values) == (requirement.operator == "In")
    if requirement.operator == "Exists":
        return True
    number, bound = whole_number(value), whole_number(requirement.values[0]) or 0
    return number is not None and (number > bound if requirement.operator == "Gt" else number < bound)


def _required_terms(nodes: NodeAffinity, avoids_static_cpus: bool) -> tuple[NodeTerm, ...] | None:
    """Return the required node affinity."""
    terms = None if nodes.required is None else nodes.required.node_selector_terms
    if not avoids_static_cpus:
        return terms
    shared = Requirement(CPU_POLICY_LABEL, "DoesNotExist")
    if terms is None:
        return (NodeTerm((shared,)),)
    if any(len(term.match_expressions) == REQUIREMENTS_MAX for term in terms):
        why = f"a job that must avoid {CPU_POLICY_LABEL} has at most {REQUIREMENTS_MAX - 1} matchExpressions per term"
        raise JobFileError(why, hint="remove one", field="affinity.nodeAffinity")
    return tuple(
        term if term == NodeTerm() else replace(term, match_expressions=(*term.match_expressions, shared))
        for term in terms
    )


def resolve_rules(spec: JobSpec, *, is_denied_exclusive_cpus: bool = False) -> PlacementRules:
    """Validate and normalise the job's placement rules.

    Two kinds of jobs avoid nodes with the static CPU policy: real-time jobs, because SCHED_DEADLINE needs a process
    that may use every CPU, and pods that would expect exclusive CPUs there but get none.

    Raises:
        JobFileError: A rule is invalid or can never be met.
    """
    _check_labels(spec)
    affinity = spec.affinity or Affinity()
    nodes = affinity.node_affinity or NodeAffinity()
    near, apart = affinity.pod_affinity or WorkloadAffinity(), affinity.pod_anti_affinity or WorkloadAffinity()
    _check_totals(spec, nodes, near, apart)
    for field, term in _node_terms(nodes):
        _check_node_term(field, term)
    for field, pod_term in (*_pod_terms("podAffinity", near), *_pod_terms("podAntiAffinity", apart)):
        if pod_term.label_selector is None:
            raise JobFileError(
                f"{field}.labelSelector is missing, so the term matches no workload",
                hint="name labels, such as labelSelector: {matchLabels: {app: db}}; {} means every workload",
                field=f"{field}.labelSelector",
            )
        _check_selector(f"{field}.labelSelector", pod_term.label_selector)
        _check_namespaces(f"{field}.namespaceSelector", pod_term.namespace_selector)
    _check_spread(spec.spread)
    _check_satisfiable(spec, nodes, near, apart)
    rules = PlacementRules(
        tuple(sorted(spec.labels.items())),
        _required_terms(nodes, is_denied_exclusive_cpus or spec.realtime is not None),
        nodes.preferred,
        PodAffinityRules(
            tuple(map(_normalise, near.required)),
            tuple(map(_normalise, apart.required)),
            tuple(map(_normalise_weighted, near.preferred)),
            tuple(map(_normalise_weighted, apart.preferred)),
        ),
        tuple(
            replace(constraint, label_selector=_expressions(constraint.label_selector)) for constraint in spec.spread
        ),
        placement=_site_preferences(spec),
    )
    return NO_RULES if rules == NO_RULES else rules


def _check_totals(spec: JobSpec, nodes: NodeAffinity, near: WorkloadAffinity, apart: WorkloadAffinity) -> None:
    """Limit all rules together. The limits of the nested lists alone would allow millions of comparisons per node."""
    pod_terms = [term for affinity in (near, apart) for _, term in _pod_terms("", affinity)]
    selectors = [constraint.label_selector for constraint in spec.spread]
    selectors += [selector for term in pod_terms for selector in (term.label_selector, term.namespace_selector)]
    requirements = [requirement for selector in selectors if selector for requirement in selector.requirements()]
    requirements += [
        requirement for _, term in _node_terms(nodes) for requirement in (*term.match_expressions, *term.match_fields)
    ]
    for what, count, limit in (
        ("pod affinity terms and spread constraints", len(pod_terms) + len(spec.spread), JOB_TERMS_MAX),
        ("labels and expressions", len(requirements), JOB_REQUIREMENTS_MAX),
        ("values", sum(len(requirement.values) for requirement in requirements), JOB_VALUES_MAX),
    ):
        if count > limit:
            raise JobFileError(
                f"affinity and topologySpreadConstraints have {count} {what} in total, more than {limit}",
                hint="give the nodes or jobs that you mean a common label, and select by that",
                field="affinity" if spec.affinity else "topologySpreadConstraints",
            )


def _site_preferences(spec: JobSpec) -> SitePreferences | None:
    if (wanted := spec.placement) is None or wanted == SitePreferences():
        return None
    for score, field, shares in (("latency", "clients", wanted.clients), ("data", "data", wanted.data)):
        if getattr(wanted.weights, score) and not shares:
            why = f"placement.{field} is missing, but the {score} weight needs it"
            raise JobFileError(why, hint=f"write, for example: {field}: {{north: 1}}", field=f"placement.{field}")
    field = "placement.wait_for_cleaner_hour"
    if wanted.wait_for_cleaner_hour and spec.deadline is None:
        raise JobFileError(f"{field} needs a deadline", hint="add deadline and estimated_run_time", field=field)
    if wanted.wait_for_cleaner_hour and spec.depends_on:
        hint = "let the first job of the chain wait instead"
        raise JobFileError(f"{field} cannot be combined with depends_on", hint=hint, field=field)
    return replace(wanted, clients=dict(sorted(wanted.clients.items())), data=dict(sorted(wanted.data.items())))


def _check_satisfiable(spec: JobSpec, nodes: NodeAffinity, near: WorkloadAffinity, apart: WorkloadAffinity) -> None:
    """Reject rules that no node could satisfy, whatever its labels."""
    always = [Requirement(key, "In", (value,)) for key, value in spec.node_selector.items()]
    always += [Requirement(term.topology_key, "Exists") for term in near.required]
    always += [
        Requirement(constraint.topology_key, "Exists")
        for constraint in spec.spread
        if constraint.when_unsatisfiable == _HARD
    ]
    terms = nodes.required.node_selector_terms if nodes.required else ()
    unmet = [
        contradictory_key((*term.match_expressions, *always)) or contradictory_key(term.match_fields) for term in terms
    ]
    if terms and all(unmet):  # the terms are ORed, so one satisfiable term is enough
        _reject_contradiction(f"affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms[0]", unmet[0])
    for number, pod_term in enumerate(near.required):
        if pod_term in apart.required:
            raise JobFileError(
                f"affinity.podAffinity.{REQUIRED}[{number}] also appears in podAntiAffinity",
                hint="a term cannot be both affinity and anti-affinity: leave one of the two out",
                field=f"affinity.podAffinity.{REQUIRED}[{number}]",
            )


def _reject_contradiction(field: str, key: str) -> None:
    if key:
        subject = key if key == NODE_NAME else f"label {key}"
        raise JobFileError(
            f"{field}: the requirements on {subject} contradict each other",
            hint="nodeSelector, topologyKey and all expressions of a term have to hold together: leave one out",
            field=field,
        )


def _check_labels(spec: JobSpec) -> None:
    for key in spec.labels:
        if key.startswith(RESERVED_PREFIX):
            raise JobFileError(
                f"labels.{key}: labels that begin with {RESERVED_PREFIX} are reserved",
                hint="use a key of your own, such as app; every workload has skerry/job, its job's name",
                field=f"labels.{key}",
            )


def _node_terms(nodes: NodeAffinity) -> Iterator[tuple[str, NodeTerm]]:
    path = "affinity.nodeAffinity"
    for number, term in enumerate(nodes.required.node_selector_terms if nodes.required else ()):
        yield f"{path}.{REQUIRED}.nodeSelectorTerms[{number}]", term
    for number, weighted in enumerate(nodes.preferred):
        yield f"{path}.{PREFERRED}[{number}].preference", weighted.preference


def _pod_terms(kind: str, affinity: WorkloadAffinity) -> Iterator[tuple[str, PodAffinityTerm]]:
    for number, term in enumerate(affinity.required):
        yield f"affinity.{kind}.{REQUIRED}[{number}]", term
    for number, weighted in enumerate(affinity.preferred):
        yield f"affinity.{kind}.{PREFERRED}[{number}].podAffinityTerm", weighted.pod_affinity_term


def _check_node_term(field: str, term: NodeTerm) -> None:
    if not term.match_expressions and not term.match_fields:
        raise JobFileError(
            f"{field} is empty, and an empty term matches no node",
            hint="write matchExpressions, or leave the term out",
            field=field,
        )
    for number, requirement in enumerate(term.match_expressions):
        check_requirement(f"{field}.matchExpressions[{number}]", requirement)
    for number, requirement in enumerate(term.match_fields):
        named = requirement.key == NODE_NAME and requirement.operator in ("In", "NotIn")
        if not named or len(requirement.values) != 1:
            raise JobFileError(
                f"{field}.matchFields[{number}]: only {NODE_NAME} is supported, with In or NotIn and one value",
                hint=f'write {{key: {NODE_NAME}, operator: In, values: ["a1"]}}',
                field=f"{field}.matchFields[{number}]",
            )


def _check_selector(field: str, selector: LabelSelector | None) -> None:
    if selector and len(selector.match_labels) + len(selector.match_expressions) > REQUIREMENTS_MAX:
        raise JobFileError(  # the log stores both as expressions
            f"{field} has more than {REQUIREMENTS_MAX} matchLabels and matchExpressions in total",
            hint="select by fewer labels",
            field=field,
        )
    for number, requirement in enumerate(selector.match_expressions if selector else ()):
        check_requirement(f"{field}.matchExpressions[{number}]", requirement, of_nodes=False)
    _reject_contradiction(field, contradictory_key(selector.requirements()) if selector else "")


def _check_namespaces(field: str, selector: LabelSelector | None) -> None:
    _check_selector(field, selector)
    for requirement in selector.requirements() if selector else ():
        if requirement.key != NAMESPACE_NAME:
            raise JobFileError(
                f"{field}: no namespace has the label {requirement.key}",
                hint=f"namespaces only have the label {NAMESPACE_NAME}; or list them, such as namespaces: [prod]",
                field=field,
            )


def check_requirement(field: str, requirement: Requirement, *, of_nodes: bool = True) -> None:
    """Raise JobFileError if the values do not suit the operator. Only node labels can be compared as numbers."""
    operator, values = requirement.operator, requirement.values
    if operator in ("Gt", "Lt") and not of_nodes:
        raise JobFileError(
            f"{field}.operator: {operator} applies only to node labels",
            hint="use In, NotIn, Exists or DoesNotExist",
            field=f"{field}.operator",
        )
    if operator in ("In", "NotIn") and not values:
        raise JobFileError(
            f"{field}.values: {operator} needs at least one", hint='write values: ["a", "b"]', field=f"{field}.values"
        )
    if operator in ("Exists", "DoesNotExist") and values:
        raise JobFileError(
            f"{field}.values: {operator} takes none", hint="leave values out, or use In", field=f"{field}.values"
        )
    if operator in ("Gt", "Lt") and (len(values) != 1 or whole_number(values[0]) is None):
        raise JobFileError(
            f"{field}.values: {operator} compares with one whole number of at most 18 digits",
            hint='write it in quotes, such as values: ["4"]',
            field=f"{field}.values",
        )


def _check_spread(constraints: tuple[SpreadConstraint, ...]) -> None:
    seen: dict[tuple[str, str], int] = {}
    for number, constraint in enumerate(constraints):
        field = f"topologySpreadConstraints[{number}]"
        if constraint.label_selector is None:
            raise JobFileError(
                f"{field}.labelSelector is missing, so nothing would be spread",
                hint="name the job's own labels, or skerry/job: labelSelector: {matchLabels: {skerry/job: NAME}}",
                field=f"{field}.labelSelector",
            )
        _check_selector(f"{field}.labelSelector", constraint.label_selector)
        if constraint.min_domains is not None and constraint.when_unsatisfiable != "DoNotSchedule":
            raise JobFileError(
                f"{field}.minDomains: only DoNotSchedule can wait for more domains",
                hint="leave minDomains out, or use whenUnsatisfiable DoNotSchedule",
                field=f"{field}.minDomains",
            )
        pair = (constraint.topology_key, constraint.when_unsatisfiable)
        if pair in seen:
            raise JobFileError(
                f"{field} repeats topologyKey and whenUnsatisfiable of topologySpreadConstraints[{seen[pair]}]",
                hint="leave one of the two out",
                field=f"{field}.topologyKey",
            )
        seen[pair] = number


def _expressions(selector: LabelSelector | None) -> LabelSelector | None:
    return None if selector is None else LabelSelector({}, selector.requirements())


def _normalise(term: PodAffinityTerm) -> PodAffinityTerm:
    return replace(
        term,
        label_selector=_expressions(term.label_selector),
        namespace_selector=_expressions(term.namespace_selector),
    )


def _normalise_weighted(weighted: WeightedPodAffinityTerm) -> WeightedPodAffinityTerm:
    return replace(weighted, pod_affinity_term=_normalise(weighted.pod_affinity_term))
