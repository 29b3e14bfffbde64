"""The format of a file of kube-scheduler test cases.

Labels and selectors are not validated here, because some cases are about invalid ones. A case that sets a field which
is not listed here is unsupported. A null value counts as omitted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import msgspec
from msgspec import Struct, field

from skerry.errors import UsageError


class Expression(Struct):
    """One selector requirement."""

    key: str
    operator: str
    values: list[str] = []


class Selector(Struct, rename="camel"):
    """A label selector."""

    match_labels: dict[str, str] = {}
    match_expressions: list[Expression] = []


class Term(Struct, rename="camel"):
    """A term of node affinity."""

    match_expressions: list[Expression] = []
    match_fields: list[Expression] = []


class WeightedTerm(Struct):
    """A preferred term of node affinity."""

    weight: int
    term: Term


class Terms(Struct):
    """A list of terms. An empty list differs from a missing one."""

    terms: list[Term] = []


class NodeAffinity(Struct):
    """A pod's node affinity."""

    required: Terms | list[Term] | None = None
    preferred: list[WeightedTerm] = []

    def required_terms(self) -> list[Term] | None:
        """Return the terms of which one must match, or None if there is no required affinity."""
        return self.required.terms if isinstance(self.required, Terms) else self.required


class PodTerm(Struct, rename="camel"):
    """A term of inter-pod affinity."""

    topology_key: str
    label_selector: Selector | None = None
    namespaces: list[str] = []
    namespace_selector: Selector | None = None


class WeightedPodTerm(Struct):
    """A preferred term of inter-pod affinity."""

    weight: int
    term: PodTerm


class PodAffinity(Struct):
    """Inter-pod affinity or anti-affinity."""

    required: list[PodTerm] = []
    preferred: list[WeightedPodTerm] = []


class Affinity(Struct, rename="camel"):
    """Node affinity, pod affinity and pod anti-affinity."""

    node: NodeAffinity = field(default_factory=NodeAffinity)
    pod: PodAffinity = field(default_factory=PodAffinity)
    pod_anti: PodAffinity = field(default_factory=PodAffinity)


class Spread(Struct, rename="camel"):
    """A topology spread constraint."""

    max_skew: int
    topology_key: str
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"]
    label_selector: Selector | None = None
    min_domains: int | None = None
    node_affinity_policy: Literal["Honor", "Ignore"] | None = None
    node_taints_policy: Literal["Honor", "Ignore"] | None = None


class PortUse(Struct, rename="camel"):
    """A host port."""

    host_port: int = 0
    host_ip: str = field(default="", name="hostIP")
    protocol: str = ""


class Container(Struct, rename="camel"):
    """One container's requests."""

    requests: dict[str, int] = {}
    image: str = ""
    ports: list[PortUse] = []


class TolerationRow(Struct, rename="camel"):
    """A toleration."""

    key: str = ""
    operator: Literal["", "Equal", "Exists", "Gt", "Lt"] = ""
    value: str = ""
    effect: Literal["", "NoSchedule", "PreferNoSchedule", "NoExecute"] = ""
    toleration_seconds: int | None = None


class TaintRow(Struct):
    """A taint."""

    key: str
    effect: str
    value: str = ""


class Pod(Struct, rename="camel"):
    """The incoming pod or an existing pod."""

    name: str = ""
    namespace: str = ""
    labels: dict[str, str] = {}
    node_name: str = ""
    node_selector: dict[str, str] = {}
    containers: list[Container] = []
    init_containers: list[Container] = []
    tolerations: list[TolerationRow] = []
    affinity: Affinity = field(default_factory=Affinity)
    topology_spread: list[Spread] = []
    priority: int = 0
    preemption_policy: Literal["", "PreemptLowerPriority", "Never"] = ""
    start_time_ns: int | None = None
    """None if the pod has not started, which sorts after all started pods."""


class Node(Struct):
    """A node."""

    name: str = ""
    labels: dict[str, str] = {}
    taints: list[TaintRow] = []
    allocatable: dict[str, int] = {}
    unschedulable: bool = False


class NamespaceRow(Struct):
    """A namespace with its labels."""

    name: str
    labels: dict[str, str] = {}


class Service(Struct):
    """A service. The pods that it selects are spread by default."""

    selector: dict[str, str] = {}
    namespace: str | None = None


class Settings(Struct, rename="camel"):
    """The plugin's configuration."""

    hard_pod_affinity_weight: int = 1
    namespace_selector_enabled: bool = True
    defaulting_type: Literal["List", "System"] = "System"
    node_inclusion_policy: bool = True
    comparison_operators: bool = False
    filter: str | list[str] = []


class Case(Struct, kw_only=True, rename="camel"):
    """One test case with its expected result. Its origin is ignored."""

    id: str
    source: Any = None
    note: Any = None
    plugin: str
    stage: str
    args: Settings = field(default_factory=Settings)
    pod: Pod
    nodes: list[Node]
    infeasible_nodes: list[Node] = []
    existing: list[Pod] = []
    namespaces: list[NamespaceRow] = []
    services: list[Service] = []
    normalized: bool = False
    expect: Any = None
    expect_error: Any = field(default=None, name="expect_error")


class _Row(Struct):
    id: str


class _File(Struct):
    cases: list[dict[str, Any]]


def read_cases(data: bytes) -> list[dict[str, Any]]:
    """Return the cases of a file, each with an ID. Raise `UsageError` if the file has another format."""
    try:
        rows = msgspec.json.decode(data, type=_File).cases
        msgspec.convert(rows, list[_Row])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise UsageError(f"not a file of test cases: {error}", hint='it has to be {"cases": [{"id": …}, …]}') from None
    return rows


def read_case(row: dict[str, Any]) -> tuple[Case, list[str]]:
    """Return one case and its unknown fields. Raise `msgspec.ValidationError` if the case is malformed."""
    kept = {name: row[name] for name in ("expect", "expect_error") if row.get(name) is not None}
    plain = {**_plain(row), **kept}
    case = msgspec.convert(plain, Case)
    return case, list(dict.fromkeys(_unknown(plain, msgspec.to_builtins(case))))


def _unknown(given: Any, known: Any, path: str = "") -> Iterator[str]:
    """Return the paths of the fields that are present but were not decoded."""
    if isinstance(given, dict):
        for name, value in given.items():
            if name in known:
                yield from _unknown(value, known[name], f"{path}{name}.")
            elif value not in ([], {}, ""):
                yield path + name
    elif isinstance(given, list):
        for value, read in zip(given, known, strict=True):
            yield from _unknown(value, read, path)


def _plain(value: Any) -> Any:
    """Drop nulls, and convert whole numbers such as 1e3 to integers."""
    if isinstance(value, dict):
        return {name: _plain(inner) for name, inner in value.items() if inner is not None}
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return [_plain(inner) for inner in value if inner is not None] if isinstance(value, list) else value
