"""Which defaults a submitted file gets, after a release has changed them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from cluster.auth import Caller, Scope
from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import RestartJob, Run, ScaleJob, SetNamespace, StartRuns
from skerry.cli.jobs.manifests import build_images, request_bodies
from skerry.dev import build
from tests.support.jobspec.compose_projects import project
from tests.support.jobspec.resubmissions import Replica, change_defaults
from tests.support.scheduler.scheduler_world import SchedulerWorld

WEB = {"name": "web", "command": ["serve"], "replicas": 2, "minReadySeconds": 0}
BATCH = {"name": "web", "kind": "batch", "command": ["migrate"]}
NEW = {"pids_limit": 9999, "max_surge": 7}
"""One default that allocations run with, and one that changes in place."""
TENANT = Caller(name="tenant", scope=Scope.SUBMIT, namespaces=("default",))
READER = Caller(name="reader", scope=Scope.READ)


@pytest.fixture
def replica() -> Replica:
    return Replica(SchedulerWorld("a1", pids=100_000))


def has_new_defaults(replica: Replica) -> bool:
    job = replica.stored()
    is_new = (job.workload.limits.pids == NEW["pids_limit"], job.proportions.surge_max == NEW["max_surge"])
    assert is_new[0] == is_new[1], "a job has the defaults of one version"
    return is_new[0]


def start(replica: Replica, job: dict[str, Any]) -> None:
    replica.submit(job)
    replica.leader.schedule()
    for ordinal in range(job.get("replicas", 1)):
        replica.leader.runs(f"default/web.{ordinal}")


def revision(replica: Replica) -> int:
    return replica.leader.state.store.jobs.by_id["default/web"].revision_start


@pytest.mark.parametrize("method", ["submit", "submit_all", "apply"])
def test_only_a_changed_file_gets_the_new_defaults(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    start(replica, WEB)
    change_defaults(monkeypatch, **NEW)
    submit = getattr(replica, method)
    assert (submit(WEB), has_new_defaults(replica)) == ("unchanged", False)
    changed = WEB | {"command": ["serve", "--fast"]}
    assert (submit(changed), has_new_defaults(replica)) == ("replaced", True)
    change_defaults(monkeypatch, pids_limit=8888)
    assert (submit(changed), has_new_defaults(replica)) == ("unchanged", True)


def test_plan_lists_new_defaults_only_for_a_changed_file(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    start(replica, WEB)
    change_defaults(monkeypatch, pids_limit=9999)
    plan = replica.plan(WEB)
    assert (plan.outcome, plan.changes, plan.stops) == ("unchanged", [], [])
    changes = replica.plan(WEB | {"command": ["other"]}).changes
    assert [change.field for change in changes] == ["command", "resources.limits.pids"]


def test_plan_does_not_confirm_a_guess_of_a_hidden_value(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    replica.submit(WEB | {"env": {"PASSWORD": "right"}}, TENANT)
    change_defaults(monkeypatch, **NEW)
    right, wrong = (replica.plan(WEB | {"env": {"PASSWORD": guess}}, READER) for guess in ("right", "wrong"))
    assert right == wrong


def test_finished_batch_job_is_not_repeated(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    start(replica, BATCH)
    replica.leader.ends("default/web.0")
    change_defaults(monkeypatch, **NEW)
    assert replica.submit(BATCH) == "unchanged"
    assert replica.submit(BATCH | {"priority": 5}) == "replaced"
    assert replica.leader.state.job_state("default/web") == "complete"
    replica.submit(BATCH | {"command": ["migrate", "again"]})
    assert replica.leader.state.job_state("default/web") == "pending"


def test_active_run_of_a_periodic_job_goes_on(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    periodic, world = BATCH | {"schedule": "* * * * *"}, replica.leader
    replica.submit(periodic)
    world.now_ms += 60_000
    world.apply(StartRuns((Run("default/web", 1, world.now_ms),), world.now_ms))
    world.schedule()
    world.runs("default/web.0")
    change_defaults(monkeypatch, **NEW)
    assert (replica.submit(periodic), world.state_of("default/web.0")) == ("unchanged", "running")


def test_rollout_goes_on_or_is_undone_without_new_defaults(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    start(replica, WEB)
    update = WEB | {"command": ["serve", "--fast"]}
    replica.submit(update)
    assert replica.leader.state.store.jobs.by_id["default/web"].rollout.is_active
    change_defaults(monkeypatch, **NEW)
    assert replica.submit(update) == "unchanged"
    assert (replica.submit(WEB), has_new_defaults(replica)) == ("replaced", False)


def test_previous_file_undoes_a_rollout_that_has_new_defaults(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(replica, WEB)
    stable = replica.stored()
    change_defaults(monkeypatch, **NEW)
    replica.submit(WEB | {"command": ["crash"]})
    replica.submit(WEB)
    assert replica.stored() == stable


def test_scaling_and_restarting_keep_the_defaults(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    start(replica, WEB)
    change_defaults(monkeypatch, **NEW)
    world = replica.leader
    world.apply(ScaleJob("default", "web", 5, "scale", world.now_ms))
    replica.submit(WEB | {"replicas": 3})
    assert (replica.stored().replicas, revision(replica), has_new_defaults(replica)) == (3, 1, False)
    world.apply(RestartJob("default", "web", "restart", world.now_ms))
    assert (replica.submit(WEB | {"replicas": 3}), has_new_defaults(replica)) == ("unchanged", False)


def test_stopped_job_starts_with_the_new_defaults(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    replica.submit(WEB)
    replica.leader.stop()
    change_defaults(monkeypatch, **NEW)
    assert (replica.submit(WEB), has_new_defaults(replica)) == ("replaced", True)


def test_writing_the_new_default_is_a_change(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    start(replica, WEB)
    change_defaults(monkeypatch, **NEW)
    assert replica.submit(WEB | {"strategy": {"rollingUpdate": {"maxSurge": 7}}}) == "replaced"
    assert (replica.stored().update.surge_max, revision(replica)) == (7, 1)
    replica.submit(WEB | {"resources": {"limits": {"pids": 9999}}})
    assert (has_new_defaults(replica), revision(replica)) == (True, 3)


def test_old_default_can_be_written_and_removed_again(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    change_defaults(monkeypatch, max_surge=7, auto_rollback=True)
    written = WEB | {"strategy": {"rollingUpdate": {"maxSurge": 0}, "auto_rollback": False}}
    for job, expected in ((written, (0, False)), (WEB, (7, True))):
        replica.submit(request_bodies(convert([job]))["default/web"])
        assert (replica.stored().update.surge_max, replica.stored().update.auto_rollback) == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"gang": True},
        {"kind": "system"},
        {"podManagementPolicy": "OrderedReady"},
        {"volumes": [{"name": "d", "local": {"name": "d"}}], "volumeMounts": [{"name": "d", "mountPath": "/d"}]},
    ],
)
def test_default_surge_skips_jobs_that_cannot_have_one(monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any]) -> None:
    change_defaults(monkeypatch, **NEW)
    assert resolve_object({"name": "web", "command": ["serve"], **fields}).update.surge_max == 0


def test_file_that_only_the_old_defaults_allow_stays_unchanged(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = WEB | {"minReadySeconds": 100}
    replica.submit(slow)
    change_defaults(monkeypatch, progress_deadline_s=50)
    assert replica.submit(slow) == "unchanged"
    with pytest.raises(JobFileError, match="progressDeadlineSeconds"):
        replica.submit(slow | {"command": ["other"]})


def test_what_admission_adds_is_no_change(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(SchedulerWorld())
    replica.leader.apply(SetNamespace("default", {}, (), 0, replica.leader.now_ms, minimum_isolation="sandbox"))
    job = {"name": "web", "image": "app:1", "runtimeClassName": "auto"}
    replica.submit(job, TENANT)
    assert replica.stored().workload.network == "bridge"
    assert replica.stored().rules != resolve_object(job).rules
    change_defaults(monkeypatch, **NEW)
    assert replica.submit(job, TENANT) == "unchanged"


@pytest.mark.parametrize("method", ["submit", "submit_all"])
def test_lagging_replica_catches_up_first(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    leader = SchedulerWorld("a1")
    leader.submit(old := resolve_object(WEB))
    change_defaults(monkeypatch, **NEW)
    submit = getattr(Replica(leader), method)
    assert submit(WEB) == "unchanged"
    submit(WEB | {"command": ["other"]})
    leader.submit(old)  # a rollback, which the replica has not applied yet
    assert submit(WEB) == "unchanged"


def test_new_jobs_wait_for_no_further_barrier(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    change_defaults(monkeypatch, **NEW)
    replica.submit(WEB)
    before = replica.barriers
    replica.submit(WEB | {"command": ["other"]})
    replica.submit(WEB | {"name": "other"})
    assert replica.barriers == before


def compose_body(**service: Any) -> dict[str, Any]:
    return request_bodies(project({"web": {"tmpfs": ["/run"], **service}}))["my-shop/web"]


def tmpfs_size(replica: Replica) -> str | None:
    return replica.stored("my-shop/web").workload.task.volumes[0].empty_dir.size_limit


@pytest.mark.parametrize("change", [{"image": "app:2"}, {"tmpfs": ["/run:size=4096"]}])
def test_only_a_changed_compose_service_gets_the_converters_new_default(
    monkeypatch: pytest.MonkeyPatch, change: dict[str, Any]
) -> None:
    replica = Replica(SchedulerWorld())
    replica.submit(compose_body())
    size = tmpfs_size(replica)
    change_defaults(monkeypatch, compose={"tmpfs_bytes": 4096})
    assert (replica.submit(compose_body()), tmpfs_size(replica)) == ("unchanged", size)
    assert (replica.submit(compose_body(**change)), tmpfs_size(replica)) == ("replaced", "4096")


def test_only_a_changed_manifest_gets_the_converters_new_default(monkeypatch: pytest.MonkeyPatch) -> None:
    def body(image: str) -> dict[str, Any]:
        spec = {"template": {"spec": {"containers": [{"name": "web", "image": image}]}}}
        manifest = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}
        return request_bodies(convert([manifest]))["default/web"]

    replica = Replica(SchedulerWorld())
    replica.submit(body("app:1"))
    change_defaults(monkeypatch, kubernetes={"max_surge": 7})
    assert replica.submit(body("app:1")) == "unchanged"
    assert (replica.submit(body("app:2")), replica.stored().update.surge_max) == ("replaced", 7)


def test_pushed_image_is_named_by_digest_in_earlier_forms_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "build_and_push", lambda *_: {"app": "app@digest"})
    form = {"defaults_version": 1, "fields": {"containers": [{"image": "app"}], "initContainers": None}}
    body = {"image": "app", "earlier_forms": [form]}
    build_images([], [body], None)
    assert json.dumps(body).count("app@digest") == 2


@pytest.mark.parametrize("forms", [5, [{"fields": {}}], [{"defaults_version": 1, "fields": {}}] * 1000])
def test_malformed_earlier_forms_are_refused(replica: Replica, forms: object) -> None:
    with pytest.raises(JobFileError, match="earlier_forms"):
        replica.submit(WEB | {"earlier_forms": forms})
