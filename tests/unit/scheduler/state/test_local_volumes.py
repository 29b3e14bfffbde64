"""Local volumes: binding, pinning, the single writer, removal and validation."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from agents.sandboxer.spec import CAPABILITIES
from scheduler.errors import JobFileError
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.storage import DEFAULT_CAPABILITIES
from scheduler.model import commands
from scheduler.model.applications import Member
from scheduler.model.types import ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.sessions.desired_state import DesiredStateTracker
from scheduler.state.apply.jobs.gc import FINISHED_KEPT_MS, gc_due
from scheduler.state.apply.jobs.rollback import rollback_target
from scheduler.state.apply.placement import checks
from scheduler.state.ties import node_of_sharers
from tests.support.scheduler.local_volumes import REMOVE, reason, volume_job
from tests.support.scheduler.scheduler_world import BAD, job
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.traced_world import TracedWorld


def bound_to_a2() -> TracedWorld:
    world = TracedWorld("a1", "a2", "a3")
    world.submit(volume_job("db"))
    assert world.plan(world.at("default/db.0", "a2")).placed
    world.runs("default/db.0")
    return world


@pytest.mark.parametrize("long_queue_jobs", [0, 512])
def test_planner_is_idle_while_one_allocation_cannot_fit_and_another_backs_off(long_queue_jobs, monkeypatch) -> None:
    monkeypatch.setattr("scheduler.planner.blocked.LONG_QUEUE_JOBS", long_queue_jobs)
    world = TracedWorld("a1", "a2", "a3")
    world.submit(volume_job("db", per_allocation=True, replicas=2, ports=[{"hostPort": 80}]))
    assert world.plan(world.at("default/db.0", "a1"), world.at("default/db.1", "a2")).placed
    world.submit(job("filler", priority=-1))  # makes preemption worth a try
    world.submit(job("rival", ports=(80,), priority=1))
    assert world.plan(world.at("default/filler.0", "a3")).placed
    world.ends("default/db.0", BAD)
    assert world.plan(world.at("default/rival.0", "a1")).placed
    world.now_ms += 10_000
    world.ends("default/db.1", BAD)
    planner = Planner(world.state)
    plans = [planner.plan(world.now_ms, limit=16) for _ in range(20)]
    assert not any(plan.placements for plan in plans)
    assert not any(plan.more for plan in plans[5:]), "each cycle would try the same allocation again"
    after_backoff = planner.plan(world.now_ms + 10_000, limit=64)
    assert [placement.allocation for placement in after_backoff.placements] == ["default/db.1"]


def test_second_writer_waits_for_the_first_and_then_runs_on_its_node() -> None:
    world = bound_to_a2()
    world.submit(volume_job("other"))
    assert not world.schedule().placed
    assert "default/db.0 is writing to volume default/data" in reason(world, "other")
    world.stop("db")
    assert [refusal.code for refusal in world.plan(world.at("default/other.0", "a2")).refused] == ["volumes"]
    world.ends("default/db.0")
    assert [refusal.code for refusal in world.plan(world.at("default/other.0", "a1")).refused] == ["volumes"]
    assert world.schedule().placed
    assert world.formatted("default/other.0").node == "a2"
    assert world.finding("local-volumes").ok


@pytest.mark.parametrize(("node", "read_only"), [("a2", False), ("a1", True)])
def test_checker_finds_a_second_writer_or_node(monkeypatch: pytest.MonkeyPatch, node: str, read_only: bool) -> None:
    monkeypatch.setattr(checks, "check_volumes", lambda *_: None)
    world = bound_to_a2()
    world.submit(volume_job("other", read_only=read_only))
    world.plan(world.at("default/other.0", node))
    assert world.finding("local-volumes").ok is False


def test_readers_join_the_writer_on_its_node() -> None:
    world = bound_to_a2()
    world.submit(volume_job("backup", read_only=True, replicas=2))
    assert len(world.schedule().placed) == 2
    assert {world.formatted(f"default/backup.{n}").node for n in range(2)} == {"a2"}


def test_allocation_is_not_replaced_elsewhere_and_keeps_its_volume_on_a_lost_node() -> None:
    world = bound_to_a2()
    world.lose("a2")
    assert not world.schedule().placed
    assert world.apply(REMOVE).code == "volume-in-use"


def test_blocked_allocation_does_not_hold_up_the_others_of_its_job() -> None:
    world = TracedWorld("a1", "a2")
    world.submit(volume_job("db", per_allocation=True, replicas=2))
    world.plan(world.at("default/db.0", "a1"), world.at("default/db.1", "a2"))
    world.cordon("a1")
    world.ends("default/db.0")
    world.ends("default/db.1")
    world.now_ms += 60_000
    assert [placement[0] for placement in world.schedule().placed] == ["default/db.1"]
    assert "volume default/data-0 is on a1; uncordon a1" in reason(world, "db")
    assert world.apply(commands.RemoveVolume("default", "data-0")).code == "volume-in-use"


def test_pinned_allocation_preempts_only_on_its_node() -> None:
    world = bound_to_a2()
    world.stop("db")
    world.ends("default/db.0")
    whole = {"resources": {"requests": {"cpu": "4"}}}
    world.submit(resolve_object({"name": "low", "command": ["x"], "replicas": 3, **whole}))
    world.schedule()
    world.submit(volume_job("urgent", priority=10))
    world.schedule()
    assert [nomination.node for nomination in world.state.nominations().values()] == ["a2"]


def test_volume_outlives_its_job_and_a_snapshot_until_it_is_removed() -> None:
    world = bound_to_a2()
    world.stop("db")
    world.ends("default/db.0")
    world.apply(commands.Collect(world.now_ms + 1, 0, 10, world.now_ms + 1))
    assert job_detail(world.state, "default/db") is None
    restored = FSM()
    restored.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    world.state = restored
    assert [(row.volume, row.node) for row in restored.store.volumes.named] == [("default/data", "a2")]

    connected = DesiredStateTracker(restored, "a2", 1)
    connected.next()
    removal = tuple((row.volume, row.index) for row in restored.store.volumes.named)
    world.apply(REMOVE)
    assert connected.has_changes()
    for tracker in (connected, DesiredStateTracker(restored, "a2", 1)):
        desired = tracker.next()
        assert desired is not None
        assert desired.removed_volumes == removal
    assert world.apply(REMOVE).code == "no-such-volume"


MOUNT = {"name": "v", "mountPath": "/data"}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"replicas": 2}, "cannot all write"),
        ({"gang": True}, "gang"),
        ({"volumes": [{"name": "v"}]}, "exactly one source"),
        ({"volumes": [{"name": "v", "emptyDir": {}}] * 2}, "another volume is called"),
        ({"volumes": [{"name": "v", "emptyDir": {"sizeLimit": "big"}}]}, "sizeLimit"),
        ({"volumes": [{"name": "v", "hostPath": {"path": "/srv/../etc"}}]}, "must not contain"),
        ({"volumeMounts": [MOUNT | {"name": "w"}]}, "no volume w"),
        ({"volumeMounts": [MOUNT, MOUNT | {"mountPath": "/data/"}]}, "another volume is mounted"),
        ({"volumeMounts": [MOUNT | {"mountPath": "//proc/sys"}]}, "nothing can be mounted"),
        ({"initContainers": [{"name": "i", "command": ["x"], "volumeMounts": [MOUNT | {"name": "w"}]}]}, "no volume"),
        ({"securityContext": {"runAsNonRoot": True}}, "would run as root"),
        ({"securityContext": {"capabilities": {"add": ["SYS_ADMIN"]}}}, "cannot have"),
        ({"securityContext": {"capabilities": {"drop": ["CHWON"]}}}, "not a capability"),
        ({"resources": {"requests": {"ephemeral-storage": "2Gi"}, "limits": {"ephemeral-storage": "1Gi"}}}, "1Gi"),
    ],
)
def test_invalid_storage_or_security_context_is_rejected(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        volume_job("db", **fields)


def test_validation_allows_the_capabilities_that_the_sandboxer_grants() -> None:
    assert set(DEFAULT_CAPABILITIES) == set(CAPABILITIES)


def test_rollback_to_a_single_writer_gets_no_surge_and_no_second_replica() -> None:
    world = bound_to_a2()
    strategy = {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}, "auto_rollback": True}
    world.now_ms += 60_000
    world.submit(resolve_object({"name": "db", "command": ["x"], "strategy": strategy}))
    job = world.state.store.jobs.by_id["default/db"]
    assert world.state.revision(job.id, None) == volume_job("db")
    assert rollback_target(world.state.store, job) is not None
    world.apply(commands.ScaleJob("default", "db", 3, "scale", world.now_ms))
    assert rollback_target(world.state.store, job) is None
    earlier = world.state.revision(job.id, None)
    assert earlier is not None
    assert "cannot have 3 replicas" in world.submit(earlier).message


def test_one_volume_cannot_be_listed_under_two_names() -> None:
    volumes = [{"name": "a", "local": {"name": "v", "per_allocation": True}}, {"name": "b", "local": {"name": "v-0"}}]
    with pytest.raises(JobFileError, match="v-0 is also"):
        resolve_object({"name": "db", "command": ["x"], "volumes": volumes})


def test_assignment_is_sent_again_once_its_volume_was_created() -> None:
    world = bound_to_a2()
    tracker = DesiredStateTracker(world.state, "a2", 1)
    [volume] = (tracker.next() or pytest.fail("no message")).assignments[0].volumes
    for incarnation in ("earlier", "i1"):
        assert not tracker.has_changes()
        world.apply(commands.ReportVolumes("a2", incarnation, ((volume.volume, volume.index),), world.now_ms))
    assert tracker.has_changes()
    [created] = (tracker.next() or pytest.fail("no message")).assignments[0].volumes
    assert (volume.was_created, created.was_created) == (False, True)


def service(name: str, *, shares: bool = False, **more: Any) -> ResolvedJob:
    """Return a job like a Compose service's, but for nodes without the oci driver."""
    volumes = [{"name": "own", "local": {"name": f"{name}.container", "per_allocation": True}}]
    if shares:
        volumes.append({"name": "v", "local": {"name": "data", "shared": True}})
        more["volumeMounts"] = [{"name": "v", "mountPath": "/data"}]
    spec = resolve_object({"name": name, "image": "app", "volumes": volumes, "container_volume": "own", **more})
    return replace(spec, node_selector=())


def test_writers_with_shared_run_at_the_same_time_on_one_node() -> None:
    world = TracedWorld("a1", "a2", "a3")
    world.submit(service("web", shares=True, replicas=2))
    world.submit(service("db", shares=True))
    assert sum(len(world.schedule().placed) for _ in range(3)) == 3
    assert len({world.formatted(f"default/{name}").node for name in ("web.0", "web.1", "db.0")}) == 1


def test_new_service_binds_a_new_volume_where_its_other_user_has_its_files() -> None:
    world = TracedWorld("a1", "a2", "a3")
    world.submit(service("db"))
    world.plan(world.at("default/db.0", "a2"))
    world.runs("default/db.0")
    world.submit(service("db", shares=True))
    world.submit(service("web", shares=True))
    world.schedule()
    assert world.formatted("default/web.0").node == "a2"


def test_new_volume_is_bound_where_its_other_user_has_only_a_mounted_file() -> None:
    world = TracedWorld("a1", "a2", "a3")
    copy = {"name": "v", "local": {"name": "bind-conf.db", "per_allocation": True}}
    world.submit(volume_job("db", volumes=[copy]))
    world.plan(world.at("default/db.0", "a2"))
    world.runs("default/db.0")
    world.submit(volume_job("db", volumes=[copy, {"name": "data", "local": {"name": "data", "shared": True}}]))
    world.submit(service("web", shares=True))
    store = world.state.store
    for name in ("db", "web"):
        store.applications.join(Member("job", "default", name), "default/shop")
    assert node_of_sharers(store, store.jobs.by_id["default/web"]) == "a2"


def test_container_volume_outlives_the_garbage_collection_of_its_job() -> None:
    world = TracedWorld("a1")
    world.submit(service("db"))
    world.schedule()
    world.stop("db")
    world.ends("default/db.0")
    world.apply(gc_due(world.state.store, world.now_ms + 2 * FINISHED_KEPT_MS))
    assert world.state.store.jobs.get("default/db") is None
    assert world.state.store.volumes.is_container_volume("default/db.container-0")


@pytest.mark.parametrize("is_used", [False, True])
def test_container_volume_is_purged_with_its_job_unless_another_job_uses_it(is_used: bool) -> None:
    world = TracedWorld("a1")
    world.submit(service("db", shares=True))
    world.schedule()
    if is_used:
        world.submit(volume_job("backup", read_only=True, volumes=[{"name": "v", "local": {"name": "db.container-0"}}]))
        world.schedule()
    world.stop("db")
    world.ends("default/db.0")
    volumes = world.state.store.volumes
    assert "default/db.container-0" in volumes.named
    world.apply(commands.PurgeJob("default", "db", world.now_ms))
    assert [volume for volume, _ in volumes.removed_on("a1")] == ([] if is_used else ["default/db.container-0"])
    assert "default/data" in volumes.named
    assert world.finding("local-volumes").ok


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"container_volume": "v"}, "container_volume"),
        ({"initContainers": [{"name": "first", "image": "app"}]}, "container_volume"),
        ({"volumeMounts": [{"name": "own", "mountPath": "/a", "copy_from": "own"}]}, "copy_from"),
    ],
)
def test_container_volume_and_copy_from_are_validated(fields: dict[str, Any], field: str) -> None:
    with pytest.raises(JobFileError, match=field):
        service("db", **fields)
