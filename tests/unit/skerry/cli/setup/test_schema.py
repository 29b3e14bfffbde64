"""The schemas for editors accept what Skerry accepts, and reject typical mistakes."""

from __future__ import annotations

import json
import re
import tomllib
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from jsonschema import Draft7Validator

from chaos.errors import ScenarioInvalid
from chaos.faults.registry import FAULTS
from chaos.scenario.schema import parse_scenario
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import parse_job
from skerry.cli.main import run
from skerry.cli.setup.schema import job_schema, scenario_schema

ROOT = Path(__file__).parents[5]
FILES = [
    file
    for folder in ("examples", "chaos/scenario/builtin")
    for file in sorted((ROOT / folder).rglob("*"))
    if file.suffix in (".toml", ".yaml")
]
OTHER_FORMATS = {"apiVersion", "backends", "services", "gpus"}
"""Keys of Kubernetes manifests, routes, Compose files and GPU topologies."""
JOB = "name: web\ncommand: [/bin/true]\n"
SCENARIO = 'name = "test"\n'
STEP = SCENARIO + '[[at]]\nt = "1s"\nfor = "1s"\n'


@cache
def validator(kind: str) -> Draft7Validator:
    return Draft7Validator(job_schema() if kind == "job" else scenario_schema())


def errors(kind: str, document: Any) -> list[str]:
    return [f"{error.json_path}: {error.message[:200]}" for error in validator(kind).iter_errors(document)]


@pytest.mark.parametrize("kind", ["job", "scenario"])
def test_command_prints_a_schema_that_editors_can_read(kind, capsys):
    assert run(["schema", kind]) == 0
    text = capsys.readouterr().out
    schema = json.loads(text)
    Draft7Validator.check_schema(schema)
    assert set(re.findall(r'"\$ref": "(.*)"', text)) == {f"#/definitions/{name}" for name in schema["definitions"]}
    assert not re.search(r"\\\\[AZ]|\(\?[Pims]", text), "JavaScript has no such regular expressions"
    assert "prefixItems" not in text, "draft 7 has no such keyword"


def test_every_top_level_field_has_a_description():
    for schema in (job_schema(), scenario_schema()):
        assert [name for name, field in schema["properties"].items() if not field.get("description")] == []


def test_every_example_and_built_in_scenario_is_valid():
    checked = []
    for file in FILES:
        text = file.read_text()
        for document in [tomllib.loads(text)] if file.suffix == ".toml" else yaml.safe_load_all(text):
            if document and OTHER_FORMATS.isdisjoint(document):
                kind = "job" if {"command", "image"} & document.keys() else "scenario"
                assert errors(kind, document) == [], file
                checked.append(kind)
    assert min(checked.count("job"), checked.count("scenario")) >= 30


def test_example_of_every_fault_is_valid():
    for fault in FAULTS.values():
        assert errors("scenario", tomllib.loads(SCENARIO + fault.example_step())) == []


@pytest.mark.parametrize(
    "fields",
    [
        "resources: {requests: {cpu: 0.5, memory: 1048576, example.com/fpga: 2}, limits: {cpu: 2}}",
        "containers: [{name: b, command: [x], resources: {requests: {cpu: 1}}}]",
        "pod_resources: {limits: {cpu: 1}}",
        "kind: batch\ndeadline: 7200\nestimated_run_time: 60",
        "strategy:",
    ],
)
def test_short_forms_of_a_job_are_valid(fields):
    parse_job(JOB + fields)
    assert errors("job", yaml.safe_load(JOB + fields)) == []


@pytest.mark.parametrize(
    "text",
    [
        "command: [/bin/true]",
        "name: My_Job\ncommand: [/bin/true]",
        "name: web\ncommand: /bin/sleep 60",
        JOB + "replica: 2",
        JOB + "replicas: two",
        JOB + "replicas: -1",
        JOB + "kind: daemon",
        JOB + "env: {LEVEL: 3}",
        JOB + "ports: [8080]",
        JOB + "ports: [{containerPort: 70000}]",
        JOB + "resources: {cpu: 1}",
        JOB + "readinessProbe: {httpget: {port: 80}}",
    ],
)
def test_mistake_in_a_job_is_invalid(text):
    with pytest.raises(JobFileError):
        parse_job(text)
    assert errors("job", yaml.safe_load(text))


def test_wrong_unit_in_a_job_is_invalid():
    assert errors("job", yaml.safe_load(JOB + "resources: {requests: {memory: 64MB}}"))


@pytest.mark.parametrize(
    "text",
    [
        SCENARIO + '[settings]\nclock.error_ms = 5\n"n1:clock.error_ms" = 6\n"n2:clock".error_ms = "7ms"',
        SCENARIO + '[expect.budget]\nelect_ms = 1\nunavailable_ms.n1 = 5\n"write_p50_ms.n2" = 5',
        SCENARIO + 'duration = "${n}s"\nparams.n = 3\ncluster.replicas = "${n}"\nexpect.budget.elections = "${n}"',
        SCENARIO + 'params.what = "kill"\n[[at]]\nt = "1s"\nfor = "1s"\nfault = "${what}"\ntarget = "leader"',
    ],
)
def test_dotted_keys_and_parameters_of_a_scenario_are_valid(text):
    parse_scenario(text, "test.toml")
    assert errors("scenario", tomllib.loads(text)) == []


@pytest.mark.parametrize(
    "text",
    [
        'duration = "5s"',
        'name = "My Test"',
        SCENARIO + "duration = 15",
        SCENARIO + 'duration = "15x"',
        SCENARIO + 'durations = "15s"',
        SCENARIO + 'load.rate = "20"',
        SCENARIO + 'cluster.replicas = "3"',
        SCENARIO + "settings.clock.eror_ms = 5",
        SCENARIO + 'settings."replica.id" = "n9"',
        SCENARIO + 'expect.always = ["no-such-checker"]',
        SCENARIO + 'expect.eventually.leeder = "5s"',
        SCENARIO + "expect.budget.elect = 5",
        SCENARIO + '[at]\nt = "1s"',
        STEP,
        STEP + 'fault = "partiton"\ngroups = ["leader", "rest"]',
        STEP + 'fault = "partition"',
        STEP + 'fault = "kill"\ntarget = "leader"\nlatency = "1s"',
        STEP + 'fault = "kill"\ntarget = "leader"\non = "never"',
    ],
)
def test_mistake_in_a_scenario_is_invalid(text):
    with pytest.raises(ScenarioInvalid):
        parse_scenario(text, "test.toml")
    assert errors("scenario", tomllib.loads(text))
