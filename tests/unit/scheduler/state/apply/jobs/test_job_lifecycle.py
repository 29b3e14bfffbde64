"""Submitting and stopping jobs: request ids, versions and the effect on existing attempts."""

from __future__ import annotations

from typing import get_args

import msgspec
import pytest
from msgspec.structs import replace

from cluster.compatibility import RULES
from scheduler.errors import BadCommand, CommandTooNew
from scheduler.model import commands
from scheduler.model.features.learning import PolicyDecision
from scheduler.model.features.rebalancing import Move
from scheduler.model.features.sites import NodeFacts
from scheduler.model.migration import MigrationReport, Step
from scheduler.model.types import Capacity
from scheduler.state.tables.jobs import REQUESTS_KEPT
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail, pending


def waiting(world: SchedulerWorld) -> list[str]:
    return [item.allocation for item in pending(world.state, world.now_ms)]


def test_new_job_has_version_one_and_all_allocations_pending() -> None:
    world = SchedulerWorld("a1")
    done = world.submit(job(replicas=3, grace_s=0))
    assert (done.ok, done.job, done.version, done.outcome, done.index) == (True, "default/web", 1, "created", 2)
    assert waiting(world) == ["default/web.0", "default/web.1", "default/web.2"]
    fields = {"do": "submit", "index": 2, "job": "default/web", "version": 1, "request_id": "r1", "outcome": "created"}
    more = {"timestamp_us": done.timestamp_us, "replicas": 3, "rules": {"recreates": 1}}
    assert done.changes == (("job", fields | more),)


def test_repeated_request_id_gets_the_first_result_and_changes_nothing() -> None:
    world = SchedulerWorld("a1")
    first = world.submit(job(), request="once")
    world.now_ms += 5000
    again = world.submit(job(), request="once")
    assert (again.index, again.version, again.outcome, again.repeated) == (first.index, 1, "created", True)
    assert again.changes == ()
    assert world.state.job_version("default/web") == 1


def test_the_first_result_is_kept_over_later_versions_and_a_stop() -> None:
    world = SchedulerWorld("a1")
    first = world.submit(job(), request="once")
    world.submit(job(replicas=2))
    world.stop(request="halt")
    assert world.submit(job(), request="once").index == first.index
    assert world.stop(request="halt").repeated
    assert job_detail(world.state, "default/web").state == "stopped"


def test_a_request_id_with_another_body_is_refused() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(), request="once")
    for refused in (
        world.submit(job(replicas=2), request="once"),
        world.submit(job(active_deadline_s=60), request="once"),
        world.submit(job(), request="once", expected=1),
        world.stop(request="once"),
    ):
        assert refused.code == "request-id-reused"
        assert refused.hint
        assert refused.changes == ()
    assert job_detail(world.state, "default/web").replicas == 1


def test_request_ids_are_scoped_to_their_job() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(), request="once")
    assert world.submit(job("api"), request="once").outcome == "created"
    assert world.submit(job(namespace="other"), request="once").outcome == "created"


def test_only_the_newest_request_ids_of_a_job_are_kept() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(), request="old")
    for number in range(REQUESTS_KEPT):
        world.submit(job(replicas=number % 5), request=f"n{number}")
    record = world.state.store.jobs.by_id["default/web"]
    assert len(record.requests) == REQUESTS_KEPT
    assert "old" not in record.requests
    assert world.submit(job(), request="n2").code == "request-id-reused"


def test_compare_and_set_refuses_another_version_and_is_not_remembered() -> None:
    world = SchedulerWorld("a1")
    assert world.submit(job(), expected=1).code == "version-conflict"
    assert world.submit(job(), expected=0).version == 1
    refused = world.submit(job(replicas=2), request="cas", expected=0)
    assert (refused.code, refused.version) == ("version-conflict", 1)
    assert world.submit(job(replicas=2), request="cas", expected=1).version == 2


def test_unchanged_submission_creates_no_new_version() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    same = world.submit(job())
    assert (same.outcome, same.version) == ("unchanged", 1)


def test_scaling_down_stops_the_surplus_and_frees_it_only_when_its_exit_is_reported() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=3))
    world.schedule()
    for ordinal in range(3):
        world.runs(f"default/web.{ordinal}")
    world.submit(job(replicas=1))
    assert [world.state_of(f"default/web.{n}") for n in range(3)] == ["running", "stopping", "stopping"]
    assert world.free("a1")[0] == 4000 - 300
    world.ends("default/web.2")
    assert world.free("a1")[0] == 4000 - 200
    assert world.state.allocation("default/web.2") is None
    assert [shown.id for shown in job_detail(world.state, "default/web").allocations] == [
        "default/web.0",
        "default/web.1",
    ]


def test_scaling_down_drops_ended_surplus_allocations() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2))
    world.schedule()
    world.ends("default/web.1", BAD)
    world.submit(job(replicas=1))
    assert world.state.allocation("default/web.1") is None


def test_scaling_up_leaves_running_attempts_alone() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.runs("default/web.0")
    world.submit(job(replicas=3))
    assert waiting(world) == ["default/web.1", "default/web.2"]
    assert world.state_of("default/web.0") == "running"


def test_scaling_down_and_up_replaces_the_stopped_allocation_after_its_exit() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2, restart_policy="Never"))
    world.schedule()
    world.submit(job(replicas=1, restart_policy="Never"))
    world.submit(job(replicas=2, restart_policy="Never"))
    assert waiting(world) == []
    world.ends("default/web.1", BAD)
    assert waiting(world) == ["default/web.1"]


def test_new_revision_stops_old_attempts_and_replaces_them_after_their_exits() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2))
    world.schedule()
    world.runs("default/web.0")
    world.submit(job(replicas=2, command=("/bin/other",)))
    assert [world.state_of(f"default/web.{n}") for n in range(2)] == ["stopping", "stopping"]
    assert waiting(world) == []
    world.ends("default/web.1")
    assert waiting(world) == []
    assert [stop.allocation for stop in world.state.desired_for("a1")[1]] == ["default/web.0"]
    world.ends("default/web.0")
    world.schedule()
    assert world.formatted("default/web.1").attempt == 2
    assignments, _ = world.state.desired_for("a1")
    assert [item.workload.task.command for item in assignments] == [("/bin/other",)] * 2


def test_new_revision_resets_failure_counts() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch", backoff_limit=0))
    world.schedule()
    world.ends("default/web.0", BAD)
    assert job_detail(world.state, "default/web").state == "failed"
    world.submit(job(kind="batch", backoff_limit=0, command=("/bin/fixed",)))
    assert waiting(world) == ["default/web.0"]
    world.schedule()
    world.ends("default/web.0", OK)
    assert job_detail(world.state, "default/web").state == "complete"


def test_stopping_orders_every_live_attempt_to_stop_and_nothing_starts_again() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2))
    world.schedule()
    world.runs("default/web.0")
    done = world.stop()
    assert (done.outcome, job_detail(world.state, "default/web").state) == ("stopped", "stopping")
    assignments, stops = world.state.desired_for("a1")
    assert assignments == ()
    assert [(stop.allocation, stop.index) for stop in stops] == [
        ("default/web.0", done.index),
        ("default/web.1", done.index),
    ]
    world.ends("default/web.0")
    world.ends("default/web.1", BAD)
    world.now_ms += 100_000
    assert job_detail(world.state, "default/web").state == "stopped"
    assert world.state.desired_for("a1") == ((), ())
    assert waiting(world) == []
    assert world.free("a1") == (4000, 4 << 30, 1000)


def test_stopping_a_missing_job_is_rejected_and_stopping_twice_changes_nothing() -> None:
    world = SchedulerWorld("a1")
    assert world.stop("nothing").code == "no-such-job"
    world.submit(job())
    world.stop()
    assert world.stop().outcome == "unchanged"


def test_a_stopped_job_submitted_again_waits_for_the_exits_of_its_old_attempts() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2))
    world.schedule()
    world.stop()
    again = world.submit(job(replicas=2))
    assert (again.outcome, again.version) == ("replaced", 2)
    assert waiting(world) == []
    world.ends("default/web.0")
    world.ends("default/web.1")
    assert waiting(world) == ["default/web.0", "default/web.1"]


def test_invalid_command_changes_nothing() -> None:
    world = SchedulerWorld("a1")
    before = world.state.job_version("default/web")
    for data in (b"", b"\xff" * 10, b"\x92\x01\x93\x63\x01\x02", b"\x92\x01\xc0"):
        with pytest.raises(BadCommand):
            world.state.apply(world.state.index + 1, 1, data)
    assert world.state.job_version("default/web") == before


def test_command_for_a_deleted_object_stops_no_replica() -> None:
    """An exception in apply would stop all replicas at the same entry."""
    gone, end = "default/gone.0", commands.AllocationStatus("default/gone.0", 1, 1, "exited", 0, "", BAD)
    late: tuple[commands.Command, ...] = (
        commands.StopJob("default", "gone", "r", 1),
        commands.ScaleJob("default", "gone", 2, "r", 1),
        commands.AutoscaleJob("default/gone", 1, 1, 2, "load", 1),
        commands.RemoveGateway("gone", 1),
        commands.RestartJob("default", "gone", "r", 1),
        commands.PinRevision("default/gone.0", 1),
        commands.ReencryptSecret("default", "gone", 1, b""),
        commands.QuarantineJob("default/gone", 1, "error", 1),
        commands.PromoteJob("default", "gone", 1, 1),
        commands.RollOut((commands.RolloutTarget("default/gone", 1),), 1),
        commands.StartRuns((commands.Run("default/gone", 1, 1),), 1),
        commands.Plan((commands.Placement(gone, 1, 1, "a9", 1, ((gone, 1),), (("a8", 1),)),), "n1", "", 1),
        commands.ReportStatus("a9", "i1", (end,), 1),
        commands.StopUnknown("a9", ((gone, 1),), 1),
        commands.SetNodeState("a9", "cordoned", 1),
        commands.SetNodeLabels("a9", {}, ("disk",), 1),
        commands.SetNodeTaints("a9", (), (("disk", ""),), 1),
        commands.Evict(("a9",), 1),
        commands.NodesLost((commands.Loss("a9", "i1", 1, 1),), "n1", 1),
        commands.NodeSettled("a9", 1, 1),
        commands.SetLeaseBound(0),
        commands.ReportStatuses((commands.ReportStatus("a9", "i1", (end,), 1),), 1),
        commands.EndSessions(("1-1",), "expired", 1),
        commands.Once("1-1", 1, commands.ReleaseLock("lock", 1)),
        commands.RemovePool("gone", 1),
        commands.RemoveNetworkPolicy("default", "gone"),
        commands.RemoveRoute("default", "gone"),
        commands.ChangeMember("default/gone", 1, False, commands.StopJob("default", "gone", "r", 1)),
        commands.RemoveVolume("default", "gone"),
        commands.RemoveService("default", "gone"),
        commands.RemoveNode("a9", 1),
        commands.Migrate(gone, 1, "a9", "test", 1),
        commands.ReportMigration("a9", (MigrationReport(1, Step.RECEIVED),), 1),
        commands.AbortMigration(1, "late", 1),
        commands.SetNodeImages("a9", ("docker.io/library/redis:7",)),
        commands.Enrol("a" * 64, "node", "a9", "default", "key", 1),
        commands.RevokeJoinToken("a" * 12),
        commands.RevokeIdentity("node", "a9", 1),
        commands.CreateApiToken(commands.ApiToken(digest="b" * 64, name="ci", scope="read", parent="c" * 12), 1),
        commands.RevokeApiToken("b" * 12),
        commands.SetNamespace("gone", {}, ("cpu",), 0, 1),
        commands.SetProfile("gone", "", 1),
        commands.SetLearnedPolicy("active", None),
        commands.RecordDecision(1, PolicyDecision(1, "active", "binpack", "why", "outcome")),
        commands.PurgeJob("default", "gone", 1),
        commands.Collect(1, 0, 1, 1),
        commands.Reserve(1),
        commands.DelayJob("default/gone", 1, 2, "cleaner", 1),
        commands.RemoveSite("gone", 1),
        commands.SetNodeFacts(("a9",), NodeFacts("gone"), False),
        commands.AdvanceTime(),
        commands.UpgradeState(1, 1, 0, b"", True),
        commands.AdoptVolume("default", "gone", "a9", 1),
        commands.ReportVolumes("a9", "i1", (("default/gone", 7),), 1),
        commands.RemoveObject("secret", "default", "gone", False, 1),
        commands.PutObject("secret", "default", "gone", (), b"", 1, 1),
        commands.Rebalance("default", "defragment", (Move(gone, 1, "a9", "a8", "why"),), gone, 1),
        commands.AdvanceMoves("rebalancer", "default", 1, 1),
        commands.RecordRevert("node a9"),  # last, because all later commands are refused
    )
    makes = {
        commands.AddGateway,
        commands.CreateJoinToken,
        commands.PutNetworkPolicy,
        commands.PutRoute,
        commands.MergeProvisional,
        commands.PutService,
        commands.RegisterNode,
        commands.SubmitJob,
        commands.SubmitJobs,
        commands.OpenSession,
        commands.SetPool,
        commands.SetSite,
        commands.SetOwners,
        commands.UpgradeState,
    }
    assert {type(command) for command in late} | makes == set(get_args(commands.Command))
    world = SchedulerWorld("a1")
    world.submit(job())
    for command in late:
        assert [kind for kind, fields in world.apply(command).changes if fields.get("do") != "refuse"] == []


def test_a_command_of_a_newer_version_stops_the_replica() -> None:
    world = SchedulerWorld("a1")
    newer = msgspec.msgpack.encode((RULES + 1, [99, "x"]))
    with pytest.raises(CommandTooNew) as caught:
        world.state.apply(world.state.index + 1, 1, newer)
    assert caught.value.hint
    assert world.state.index == 1


def test_environment_order_does_not_affect_request_deduplication() -> None:
    world = SchedulerWorld("a1")
    one = job(env={"A": "1", "B": "2"})
    other = replace(one, workload=replace(one.workload, task=replace(one.workload.task, env={"B": "2", "A": "1"})))
    world.submit(one, request="once")
    assert world.submit(other, request="once").repeated


@pytest.mark.parametrize(
    "command",
    [
        commands.SubmitJob(job(cpu_millicores=-1), "r", -1, 1),
        commands.SubmitJob(job(memory_bytes=1 << 62), "r", -1, 1),
        commands.SubmitJob(job(replicas=100_001), "r", -1, 1),
        commands.SubmitJob(job(), "r", -1, 1 << 62),
        commands.StopJob("default", "web", "r", -1),
        commands.RegisterNode("a1", "i", "b", Capacity(-1, 1, 1), "", "", "", 1),
        commands.RegisterNode("a1", "i", "b", Capacity(1, 1 << 63, 1), "", "", "", 1),
        commands.RegisterNode("", "i", "b", Capacity(1, 1, 1), "", "", "", 1),
        commands.RegisterNode("a" * 300, "i", "b", Capacity(1, 1, 1), "", "", "", 1),
        commands.ReportStatus("a1", "i", (commands.AllocationStatus("x", 1, 1 << 63, "running", 1, "", None),), 1),
    ],
)
def test_out_of_range_numbers_make_a_bad_command(command: commands.Command) -> None:
    world = SchedulerWorld("a1")
    with pytest.raises(BadCommand):
        world.apply(command)
