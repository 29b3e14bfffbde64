"""An exported job resolves to the job from which it came."""

from __future__ import annotations

import json
from random import Random
from typing import Any

import pytest
import yaml

from chaos.simulation.fuzz.workloads.job_fields import JOB_FEATURES, REVISION_FEATURES, draw_swarm, with_features
from scheduler.jobspec.export import export_job
from scheduler.jobspec.resolve import load_job, resolve_object
from scheduler.jobspec.schema import JobSpec

PLAIN: dict[str, Any] = {"name": "web", "command": ["serve"]}
POD = {"containers": [{"name": "log", "command": ["tail"]}, {"name": "proxy", "command": ["relay"]}]}
WHOLE_CPU = {"limits": {"cpu": 1, "memory": "64Mi"}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
NEAR_DB = {REQUIRED: [{"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "db"}}}]}
ALONE = {REQUIRED: [{"topologyKey": "skerry/node", "labelSelector": {}}]}
CASES: list[dict[str, Any]] = [
    {"replicas": 0, "backoffLimit": 0, "ingress": [], "disruptionBudget": {"maxUnavailable": 0}},
    {"namespace": "team", "pool": "fast", "priority": -3, "schedulerName": "binpack", "keep_replicas": True},
    {"depends_on": ["db"], "depends_on_start": ["other/cache"], "on_disconnect": "stop", "minReadySeconds": 0},
    {"consistency": "available", "terminationGracePeriodSeconds": 0, "env": {"EMPTY": "", "YES": "yes"}},
    {"nodeSelector": {"disk": ""}, "tolerations": [{"operator": "Exists"}], "image": "app:1", "labels": {"a": "b"}},
    {"affinity": {"podAffinity": NEAR_DB, "podAntiAffinity": ALONE}, "preemptionPolicy": "Never"},
    {"resources": {"requests": {"gpu": "0.5", "example.com/fpga": 2, "memory": 10_000_001}}},
    {"resources": WHOLE_CPU, "containers": [{"name": "log", "command": ["tail"], "resources": WHOLE_CPU}]},
    POD | {"pod_resources": WHOLE_CPU},
    POD | {"pod_resources": WHOLE_CPU, "resources": {"requests": {"cpu": "300m"}}},
    POD | {"pod_resources": {"requests": {"cpu": "1001m"}}, "resources": {"limits": {"memory": "32Mi"}}},
    {"kind": "batch", "estimated_run_time": "1500ms", "deadline": "2040-01-31T06:00:00.05Z"},
    {"kind": "batch", "schedule": "@daily", "concurrencyPolicy": "Allow", "suspend": True},
    {"kind": "batch", "activeDeadlineSeconds": 60, "work_queue": True},
]


def round_trip(written: dict[str, Any]) -> dict[str, Any]:
    job = resolve_object(written)
    exported = export_job(job, reveal=True)
    assert load_job(yaml.safe_dump(exported), format="yaml") == job, written
    return exported


def generated(seed: int) -> dict[str, Any]:
    rng = Random(seed)
    base = rng.choice([{"replicas": 3}, {"kind": "batch", "replicas": 3}, {"kind": "system"}])
    return with_features(rng, PLAIN | base, {**JOB_FEATURES, **REVISION_FEATURES}, draw_swarm(rng))


def test_every_field_survives_a_round_trip() -> None:
    jobs = [PLAIN | case for case in CASES] + [generated(seed) for seed in range(150)]
    exported = {field for job in jobs for field in round_trip(job)}
    assert exported == set(JobSpec.__struct_encode_fields__), "add a case that uses the missing fields"


@pytest.mark.parametrize("reveal", [False, True])
def test_sensitive_values_are_hidden_unless_revealed(reveal: bool) -> None:
    job = resolve_object(PLAIN | POD | {"env": {"KEY": "classified"}, "pod_resources": WHOLE_CPU})
    assert ("classified" in json.dumps(export_job(job, reveal=reveal))) == reveal
