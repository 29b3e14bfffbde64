"""Clients send only the fields that were set, so that older replicas accept their requests."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.serialization.encoding import without_defaults
from scheduler.jobspec.resolve import job_from_object
from skerry.cli import main
from skerry.cli.jobs.manifests import read_bundle
from skerry.client import Client
from skerry.client.transport import Transport
from skerry.errors import UsageError
from testbed.clusters.replicas import ROOT

JOB = {
    "name": "web",
    "command": ["serve"],
    "replicas": 0,
    "ports": [{"containerPort": 80}],
    "resources": {"limits": {"cpu": "1"}},
    "tolerations": [{"key": "spot"}],
}
ROUTE = {"name": "web", "backends": [{"service": "web"}], "breaker": None}
SERVICE = {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}
MANIFEST = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": SERVICE}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    bodies = []

    async def record(self: Transport, method: str, path: str, body: Any = None, **_: Any) -> None:
        fields = msgspec.json.decode(msgspec.json.encode(body))
        fields.pop("request_id", None)
        bodies.append(fields)
        raise UsageError("recorded")

    monkeypatch.setattr(Transport, "call", record)
    return bodies


@pytest.mark.parametrize(
    ("words", "file", "expected"),
    [
        ("run -", JOB, {"job": JOB}),
        ("job plan -", JOB, {"job": JOB}),
        ("run --atomic -", JOB, {"jobs": [{"job": JOB}]}),
        ("run --dry-run -", JOB, {"jobs": [{"job": JOB}], "dry_run": True}),
        ("run -", MANIFEST, {"services": [{"namespace": "default", "name": "web", **SERVICE}]}),
        ("route apply -", ROUTE, ROUTE),
        ("job rollback web", None, {}),
        ("token create ci", None, {"name": "ci"}),
        ("tls token create", None, {}),
        ("member add n4 host:7100", None, {"id": "n4", "address": "host:7100"}),
        ("pool rebalancing default --off", None, {"rebalance": {}}),
    ],
)
def test_command_sends_only_what_was_set(sent: list[Any], tmp_path: Path, words: str, file: Any, expected: Any) -> None:
    path = tmp_path / "web.json"
    path.write_bytes(msgspec.json.encode(file))
    arguments = [str(path) if word == "-" else word for word in words.split()]
    main.run([*arguments, "--address", "http://127.0.0.1:1", "--token", "t"])
    assert sent == [expected]


async def test_empty_values_that_differ_from_the_default_are_sent(sent: list[Any]) -> None:
    async with Client(["http://127.0.0.1:1"], token="t") as client:
        for request in (
            client.applications.remove("default", "shop", only=[], expected_index=0),
            client.tokens.create("ci", ttl_s=None),
        ):
            with contextlib.suppress(UsageError):
                await request
    assert sent == [{"only": [], "expected_index": 0}, {"name": "ci", "ttl_s": None}]


def test_leaving_out_defaults_changes_no_example() -> None:
    specs = [job_from_object(job) for file in ROOT.glob("examples/*.toml") for job in read_bundle([file]).jobs]
    assert specs
    assert [job_from_object(without_defaults(spec)) for spec in specs] == specs
