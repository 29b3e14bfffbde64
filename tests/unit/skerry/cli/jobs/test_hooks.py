"""The order in which ``skerry run`` and ``skerry convert`` apply Helm hooks."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from scheduler.model.applications import Member
from scheduler.model.responses.applications import ApplyResponse, MemberChange
from scheduler.model.responses.jobs import JobDetail, JobWriteResponse
from skerry.cli.jobs import run as run_command
from skerry.cli.main import run
from skerry.errors import FAILED, OK, ApiError, JobFailed
from tests.support.api_calls import fake_response
from tests.support.applications import run_documents
from tests.support.fakes.client import FakeClient
from tests.support.jobspec.manifests import manifest, other_object


def hook(name: str, events: str, weight: int = 0, kind: str = "Job") -> dict[str, Any]:
    annotations = {"helm.sh/hook": events, "helm.sh/hook-weight": str(weight)}
    document = manifest(kind) if kind == "Job" else other_object(kind, data={})
    return document | {"metadata": {"name": name, "annotations": annotations}}


CHART = [
    hook("notify", "post-install,post-upgrade"),
    manifest("Deployment"),
    hook("migrate", "pre-install,pre-upgrade", 10),
    hook("create", "pre-install", 2),
    hook("backup", "pre-upgrade", 10),
    hook("password", "pre-install", -5, "Secret"),
]


class Cluster(FakeClient):
    """Records what is applied and waited for. As in a real cluster, an unchanged Job that has ended does not run."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.states: dict[str, str] = {}
        self.steps: list[str] = []
        self.failing = ""
        monkeypatch.setattr(run_command, "call", lambda target, action: asyncio.run(action(self)))
        monkeypatch.setattr("skerry.cli.jobs.wait.wait_for_job", self.wait_for)

    async def wait_for(self, client: Any, response: JobWriteResponse, *_: Any) -> JobWriteResponse:
        name = response.job.partition("/")[2]
        if self.states[name] == "running":
            self.steps.append(f"{name} ran")
            self.states[name] = "failed" if name == self.failing else "complete"
        if self.states[name] == "failed":
            raise JobFailed("failed", hint="")
        return response

    async def get(self, name: str, **_: Any) -> JobDetail:
        if (state := self.states.get(name.partition("/")[2])) is None:
            raise ApiError({"code": "no-such-job"}, 404)
        return fake_response(JobDetail, {"state": state})

    async def stop(self, name: str) -> None:
        del self.states[name.partition("/")[2]]

    async def apply(self, jobs: Any, objects: Any = (), keep: Any = (), **options: Any) -> ApplyResponse:
        members = [
            Member(document["kind"] if document in objects else "job", "default", document["name"])
            for document in (*objects, *jobs)
        ]
        changes = [MemberChange(member=m, outcome="unchanged" if m.name in self.states else "created") for m in members]
        if not options.get("dry_run"):
            if options.get("prune"):
                self.states = {m.name: self.states[m.name] for m in (*members, *keep) if m.name in self.states}
            for member in members:
                self.steps.append(member.name)
                self.states.setdefault(member.name, "running")
        writes = [fake_response(JobWriteResponse, {"job": m.id}) for m in members if m.kind == "job"]
        return ApplyResponse(application_index=1, changes=changes, jobs=writes, warnings=[])


def test_installation_and_upgrade_run_their_own_hooks_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    assert run_documents(tmp_path, CHART, "--app", "shop", "--prune") == OK
    assert cluster.steps == [
        "password",
        "create",
        "create ran",
        "migrate",
        "migrate ran",
        "web",
        "notify",
        "notify ran",
    ]
    cluster.steps.clear()
    assert run_documents(tmp_path, CHART, "--app", "shop", "--prune") == OK
    assert cluster.steps == ["backup", "backup ran", "migrate", "migrate ran", "web", "notify", "notify ran"]
    assert "password" in cluster.states, "pruning keeps the hooks of the installation"


def test_failed_hook_keeps_the_rest_from_being_applied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    cluster.failing = "create"
    assert run_documents(tmp_path, CHART) == FAILED
    assert cluster.steps == ["password", "create", "create ran"]
    cluster.failing, cluster.steps = "", []
    assert run_documents(tmp_path, CHART) == OK
    assert cluster.steps[:3] == ["password", "create", "create ran"], "it is still an installation"


def test_dry_run_runs_no_hook(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = Cluster(monkeypatch)
    assert run_documents(tmp_path, CHART, "--dry-run") == OK
    printed = capsys.readouterr()
    assert (cluster.steps, "backup" in printed.out, "backup: skipped" in printed.err) == ([], False, True)


def test_convert_orders_an_installation_with_dependencies(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "chart.yaml").write_text("\n---\n".join(map(json.dumps, CHART)))
    assert run(["convert", str(tmp_path / "chart.yaml"), "-o", "json"]) == OK
    printed = json.loads(capsys.readouterr().out)
    assert {job["name"]: job.get("depends_on") for job in printed["jobs"]} == {
        "create": None,
        "migrate": ["default/create"],
        "web": ["default/migrate"],
        "notify": ["default/migrate"],
    }
    assert "helm.sh/hook" not in printed["resources"][0]["metadata"]["annotations"]
    (warning,) = printed["warnings"]
    assert "left out: backup" in warning
