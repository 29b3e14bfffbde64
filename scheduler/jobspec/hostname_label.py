"""Let a job file use Kubernetes' name for the label that holds a node's name.

Nodes lack ``kubernetes.io/hostname``, so an anti-affinity copied from a manifest would otherwise keep nothing apart.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, replace

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.types import HOSTNAME_LABEL, NODE_LABEL, PodAffinityTerm, Requirement, SpreadConstraint


def rename_hostname_label(spec: JobSpec) -> JobSpec:
    """Return the job with `NODE_LABEL` wherever it selects or groups nodes by `HOSTNAME_LABEL`.

    Raises:
        JobFileError: ``nodeSelector`` has both labels, with different values.
    """
    selector = dict(spec.node_selector)
    node = selector.pop(HOSTNAME_LABEL, None)
    if node is not None and selector.setdefault(NODE_LABEL, node) != node:
        why = f"nodeSelector: {HOSTNAME_LABEL} and {NODE_LABEL} name different nodes"
        raise JobFileError(why, hint="leave one of the two out", field="nodeSelector")
    return replace(spec, node_selector=selector, affinity=_renamed(spec.affinity), spread=_renamed(spec.spread))


def _renamed(rule: Any) -> Any:
    match rule:
        case PodAffinityTerm() | SpreadConstraint():  # their selectors match workloads, not nodes
            return replace(rule, topology_key=NODE_LABEL) if rule.topology_key == HOSTNAME_LABEL else rule
        case Requirement():
            return replace(rule, key=NODE_LABEL) if rule.key == HOSTNAME_LABEL else rule
        case Struct():
            return replace(rule, **{name: _renamed(value) for name, value in asdict(rule).items()})
        case tuple():
            return tuple(map(_renamed, rule))
    return rule
