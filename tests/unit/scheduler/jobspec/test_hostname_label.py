"""In a job file, ``kubernetes.io/hostname`` means ``skerry/node``."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import PREFERRED, REQUIRED
from scheduler.model.types import HOSTNAME_LABEL, NODE_LABEL

JOB = {"name": "db", "command": ["/bin/true"]}


def rules_on(label: str) -> dict[str, dict[str, Any]]:
    """Return each kind of rule that names a node label, as fields of a job file."""
    pod_term = {"topologyKey": label, "labelSelector": {"matchLabels": {"skerry/job": "db"}}}
    node_term = {"matchExpressions": [{"key": label, "operator": "NotIn", "values": ["a1"]}]}
    return {
        "selector": {"nodeSelector": {label: "a1"}},
        "required-node": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [node_term]}}}},
        "preferred-node": {"affinity": {"nodeAffinity": {PREFERRED: [{"weight": 1, "preference": node_term}]}}},
        "required-pod": {"affinity": {"podAntiAffinity": {REQUIRED: [pod_term]}}},
        "preferred-pod": {"affinity": {"podAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": pod_term}]}}},
        "spread": {"topologySpreadConstraints": [{"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", **pod_term}]},
    }


@pytest.mark.parametrize("kind", rules_on(NODE_LABEL))
def test_both_labels_resolve_to_the_same_job(kind: str) -> None:
    by_node = resolve_object(JOB | rules_on(NODE_LABEL)[kind])
    assert resolve_object(JOB | rules_on(HOSTNAME_LABEL)[kind]) == by_node
    assert resolve_object(JOB | rules_on("rack")[kind]) != by_node


def test_selector_that_names_two_nodes_is_refused() -> None:
    with pytest.raises(JobFileError, match="name different nodes"):
        resolve_object(JOB | {"nodeSelector": {HOSTNAME_LABEL: "a1", NODE_LABEL: "a2"}})
