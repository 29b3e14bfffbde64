"""What ``skerry run --app`` and ``skerry app`` decide without the cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from scheduler.jobspec.manifest import Build, Bundle
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.applications import Member
from scheduler.model.responses.applications import ApplicationList, ApplicationResponse, ApplyResponse, MemberChange
from scheduler.model.responses.jobs import JobWriteResponse
from scheduler.state.tables.volumes import claims_of
from skerry.cli.jobs import app
from skerry.cli.jobs import run as run_command
from skerry.cli.main import run
from skerry.dev import build
from skerry.errors import FAILED, NO_LEADER, NOT_PLACED, OK, USAGE, ApiError
from tests.support.api_calls import fake_response
from tests.support.applications import TARGET, run_documents
from tests.support.fakes.client import FakeClient
from tests.support.jobspec.compose_projects import DATA, bind, project

JOB = {"name": "web", "command": ["/bin/true"]}


class Cluster(FakeClient):
    """Has no quorum for a run, and answers every removal with one `outcome`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *names: str, outcome: str = "removed") -> None:
        self.names, self.outcome, self.changed = names, outcome, list[str]()
        for module in (app, run_command):
            monkeypatch.setattr(module, "call", lambda target, action: asyncio.run(action(self)))

    async def list(self) -> ApplicationList:
        return fake_response(ApplicationList, {"applications": [{"application": name} for name in self.names]})

    async def get(self, namespace: str, name: str) -> ApplicationResponse:
        return fake_response(ApplicationResponse, {"application": f"{namespace}/{name}"})

    async def remove(self, namespace: str, name: str, **_: Any) -> ApplyResponse:
        self.changed.append(f"{namespace}/{name}")
        change = MemberChange(member=Member("volume", namespace, "data"), outcome=self.outcome)
        return ApplyResponse(application_index=1, changes=[change], jobs=[], warnings=[])

    async def apply(self, **_: Any) -> ApplyResponse:
        raise ApiError({"code": "no-quorum"}, 503)

    async def submit(self, body: dict[str, Any], **_: Any) -> JobWriteResponse:
        self.changed.append(body["name"])
        return fake_response(JobWriteResponse, {"job": f"default/{body['name']}", "provisional": True})


@pytest.mark.parametrize(
    ("documents", "options", "message"),
    [
        ([JOB], ["--prune"], "needs an application"),
        ([JOB], ["--app", "My_Shop"], "not a valid application name"),
        ([JOB], ["--app", "shop", "--atomic"], "--atomic takes"),
        ([JOB, JOB | {"namespace": "bank"}], ["--app", "shop"], "several namespaces"),
        ([{"apiVersion": "v1", "kind": "List", "items": []}], ["--app", "shop", "--prune"], "define nothing"),
    ],
)
def test_unclear_run_is_a_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], documents: list[Any], options: list[str], message: str
) -> None:
    assert run_documents(tmp_path, documents, *options) == USAGE
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("second", "code", "submitted"), [("available", OK, ["web", "db"]), ("strong", NO_LEADER, [])])
def test_without_a_quorum_jobs_are_submitted_only_if_all_are_available(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second: str, code: int, submitted: list[str]
) -> None:
    cluster = Cluster(monkeypatch)
    documents = [JOB | {"consistency": "available"}, JOB | {"name": "db", "consistency": second}]
    assert (run_documents(tmp_path, documents), cluster.changed) == (code, submitted)


@pytest.mark.parametrize(
    ("names", "code", "removed"),
    [(["bank/shop", "shop/shop"], OK, ["shop/shop"]), (["default/shop", "shop/shop"], USAGE, [])],
)
def test_bare_name_finds_a_compose_project_unless_it_is_ambiguous(
    monkeypatch: pytest.MonkeyPatch, names: list[str], code: int, removed: list[str]
) -> None:
    cluster = Cluster(monkeypatch, *names)
    assert (run(["app", "rm", "shop", *TARGET]), cluster.changed) == (code, removed)


@pytest.mark.parametrize(("outcome", "code"), [("kept", FAILED), ("waiting", NOT_PLACED)])
def test_incomplete_removal_is_no_success(monkeypatch: pytest.MonkeyPatch, outcome: str, code: int) -> None:
    Cluster(monkeypatch, outcome=outcome)
    assert run(["app", "rm", "shop", "--volumes", "--wait-timeout=0", *TARGET]) == code


@pytest.mark.parametrize(("options", "code"), [([], NO_LEADER), (["--atomic"], USAGE), (["--dry-run"], NO_LEADER)])
def test_refused_run_builds_no_image(monkeypatch: pytest.MonkeyPatch, options: list[str], code: int) -> None:
    Cluster(monkeypatch)
    bundle = Bundle([{"name": "web", "image": "app"}], builds=[Build("app", ())], application="shop")
    monkeypatch.setattr(run_command, "read_bundle", lambda files: bundle)
    monkeypatch.setattr(build, "build_and_push", lambda *_: pytest.fail("the image was built"))
    assert run(["run", "compose.yaml", *options, *TARGET]) == code


def test_built_image_is_submitted_by_its_digest_after_a_dry_run(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, requests, pushed = Cluster(monkeypatch), [], f"app@sha256:{'0' * 64}"

    async def apply(*, jobs: list[dict[str, Any]], dry_run: bool, **_: Any) -> ApplyResponse:
        requests.append((jobs[0]["image"], dry_run))
        return ApplyResponse(application_index=1, changes=[], jobs=[], warnings=[])

    bundle = Bundle([{"name": "web", "image": "app"}], builds=[Build("app", ())], application="shop")
    monkeypatch.setattr(cluster, "apply", apply)
    monkeypatch.setattr(run_command, "read_bundle", lambda files: bundle)
    monkeypatch.setattr(build, "build_and_push", lambda *_: {"app": pushed})
    assert (run(["run", "compose.yaml", *TARGET]), requests) == (OK, [("app", True), (pushed, False)])


def test_compose_form_of_a_name_gets_a_hint(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Cluster(monkeypatch, "my-shop/my-shop")
    assert run(["app", "show", "my_shop", *TARGET]) == USAGE
    assert "write my-shop" in capsys.readouterr().err


def test_warnings_about_routes_are_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    response = ApplyResponse(application_index=1, changes=[], jobs=[], warnings=["route default/a: no service"])
    monkeypatch.setattr(Cluster(monkeypatch), "apply", AsyncMock(return_value=response))
    assert run_documents(tmp_path, [JOB], "--dry-run") == OK
    assert "warning: route default/a: no service" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("wanted", "namespace", "name", "code"),
    [
        (("volume", "named-pg"), "blog", "named-pg", FAILED),
        (("volume", "named-blog-pg"), "blog", "pg", FAILED),
        (("volume", "named-pg"), "blog", "pg", OK),
        (("volume", "named-pg"), "shop", "named-pg", OK),
        (("network", "named-network-proxy"), "blog", "named-network-proxy", FAILED),
    ],
)
def test_name_that_another_project_has_is_refused(
    monkeypatch: pytest.MonkeyPatch, wanted: tuple[str, str], namespace: str, name: str, code: int
) -> None:
    cluster, existing = Cluster(monkeypatch), [SimpleNamespace(namespace=namespace, name=name)]
    apply = AsyncMock(return_value=ApplyResponse(application_index=1, changes=[], jobs=[], warnings=[]))
    monkeypatch.setattr(cluster, "list", AsyncMock(return_value=SimpleNamespace(volumes=existing, items=existing)))
    monkeypatch.setattr(cluster, "apply", apply)
    bundle = Bundle([JOB | {"namespace": "shop"}], global_names={wanted: "compose.yaml"}, application="shop")
    monkeypatch.setattr(run_command, "read_bundle", lambda files: bundle)
    assert (run(["run", "compose.yaml", *TARGET]), apply.called) == (code, code == OK)


@pytest.mark.parametrize(
    ("nodes", "order"), [({}, "ab"), ({"b": "a2"}, "ba"), ({"a": "a2", "b": "a2"}, "ab"), ({"a": "a1", "b": "a2"}, "")]
)
def test_services_start_to_share_a_volume_only_if_their_files_are_on_one_node(
    monkeypatch: pytest.MonkeyPatch, nodes: dict[str, str], order: str
) -> None:
    cluster = Cluster(monkeypatch)
    existing = [SimpleNamespace(name=f"{key}.container-0", node=node, state="ready") for key, node in nodes.items()]
    apply = AsyncMock(return_value=ApplyResponse(application_index=1, changes=[], jobs=[], warnings=[]))
    monkeypatch.setattr(cluster, "list", AsyncMock(return_value=SimpleNamespace(volumes=existing)))
    monkeypatch.setattr(cluster, "apply", apply)
    bundle = project({key: {"volumes": [DATA]} for key in "ab"})
    monkeypatch.setattr(run_command, "read_bundle", lambda files: bundle)
    assert (run(["run", "compose.yaml", *TARGET]), apply.called) == ((OK, True) if order else (FAILED, False))
    assert not order or [job["name"] for job in bundle.jobs] == list(order)


@pytest.mark.parametrize(
    ("before", "after", "code"),
    [
        ("a", "a", OK),
        ("a", "a b", OK),
        ("a b", "b", OK),
        ("a", "b", FAILED),
        ("a", "a ro", FAILED),
        ("a ro", "a", FAILED),
    ],
)
def test_services_do_not_abandon_their_copies_of_a_mounted_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, before: str, after: str, code: int
) -> None:
    def mounted_by(services: str) -> Bundle:
        mounts = {key: bind(tmp_path / "state", read_only=key == "ro") for key in services.split()}
        return project({key: {"volumes": [mount]} for key, mount in mounts.items()}, tmp_path)

    (tmp_path / "state").touch()
    claims = [claim for service in mounted_by(before).jobs for claim in claims_of(resolve_object(service).workload, 0)]
    kept = [claim.partition("/")[2] for claim in claims if ".container-" not in claim]
    existing = [SimpleNamespace(name=name, node="a1", state="ready") for name in kept]
    cluster = Cluster(monkeypatch)
    apply = AsyncMock(return_value=ApplyResponse(application_index=1, changes=[], jobs=[], warnings=[]))
    monkeypatch.setattr(cluster, "list", AsyncMock(return_value=SimpleNamespace(volumes=existing)))
    monkeypatch.setattr(cluster, "apply", apply)
    monkeypatch.setattr(run_command, "read_bundle", lambda files: mounted_by(after))
    assert kept
    assert (run(["run", "compose.yaml", *TARGET]), apply.called) == (code, code == OK)


def test_second_prune_after_a_wait_spares_inactive_profiles(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, kept = Cluster(monkeypatch), [Member("job", "default", "debug"), Member("service", "default", "debug")]
    changes = [MemberChange(member=member, outcome="kept") for member in kept]
    apply = AsyncMock(return_value=ApplyResponse(application_index=1, changes=changes, jobs=[], warnings=[]))
    monkeypatch.setattr(cluster, "apply", apply)
    bundle = Bundle([JOB], inactive_jobs=["default/debug"], application="shop")
    monkeypatch.setattr(run_command, "read_bundle", lambda files: bundle)
    assert run(["run", "compose.yaml", "--prune", "--wait", *TARGET]) == OK
    assert (apply.call_args.kwargs["keep"], cluster.changed) == (kept[:1], [])
