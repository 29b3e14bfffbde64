"""The jobs of the `kinds` run, each of which runs beside the plain load. None of them concerns that load's jobs."""

from __future__ import annotations

from typing import Any, Final

from benchmarks.submit.nodes import CORES, node_name

LONG_QUEUE: Final = 600
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_LABELS: Final = {"app": "neighbour"}
_OWN_ZONE: Final = {"topologyKey": "zone", "labelSelector": {"matchLabels": _LABELS}}
_NOWHERE: Final = {"disk": "tape"}
_OVER_HALF_A_NODE: Final[dict[str, Any]] = {
    "replicas": 1,
    "nodeSelector": {"skerry/node": node_name(0)},
    "resources": {"requests": {"cpu": str(CORES // 2 + 1), "memory": "1Mi"}},
}


def _job(**fields: Any) -> dict[str, Any]:
    return {"kind": "service", "replicas": 2, "labels": _LABELS, **fields}


KINDS: Final[dict[str, list[dict[str, Any]]]] = {
    "nothing": [],
    "spread": [_job(topologySpreadConstraints=[{**_OWN_ZONE, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}])],
    "anti-affinity": [_job(affinity={"podAntiAffinity": {_REQUIRED: [_OWN_ZONE]}})],
    "affinity": [_job(affinity={"podAffinity": {_REQUIRED: [_OWN_ZONE]}})],
    "preference": [_job(affinity={"podAntiAffinity": {_PREFERRED: [{"weight": 1, "podAffinityTerm": _OWN_ZONE}]}})],
    "gang": [_job(gang=True)],
    "ports": [_job(ports=[{"name": "http", "containerPort": 80}, {"name": "https", "hostPort": 8443}])],
    "disruption budget": [_job(disruptionBudget={"minAvailable": 1})],
    "profile": [_job(schedulerName="binpack")],
    "available job": [_job(consistency="available")],
    "autoscaling": [_job(autoscaling={"minReplicas": 2, "maxReplicas": 4})],
    "system job": [{"kind": "system"}],
    "schedule": [_job(kind="batch", schedule="0 0 29 2 *")],
    "timeout": [_job(kind="batch", job_timeout_seconds=3600)],
    "dependency": [_job(depends_on=["missing"])],
    "booking": [_job(kind="batch", deadline="3h", estimated_run_time="1h", **_OVER_HALF_A_NODE)] * 2,
    "reservation": [_job(kind="batch", priority=1, **_OVER_HALF_A_NODE), _job(**_OVER_HALF_A_NODE)],
    "unschedulable job": [_job(nodeSelector=_NOWHERE, ports=[{"name": "https", "hostPort": 8443}])],
    "long queue": [_job(nodeSelector=_NOWHERE)] * LONG_QUEUE,
}
"""By name, the fields of the job files to submit in order. A hold needs a first job that is in its way."""
