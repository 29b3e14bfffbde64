"""A command with a boundary value in any field is rejected, or leaves a state that still works.

Random commands rarely name an existing job or node, so they miss most of apply. These start from valid ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, get_args

import msgspec
import pytest

from scheduler.errors import BadCommand
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec.cron import next_ms
from scheduler.model import commands
from scheduler.model.agent_protocol import Desired, Frame, decode_frame, encode_frame
from scheduler.model.features.learning import LearnedPolicy, PolicyDecision
from scheduler.model.features.rebalancing import Move
from scheduler.model.features.sites import CarbonSeries, NodeFacts, PowerCurve, Price
from scheduler.model.migration import MigrationReport, Step
from scheduler.model.networking.catalog import NetworkPolicySpec, ServicePort, ServiceSpec
from scheduler.model.networking.routes import Backend, RouteSpec
from scheduler.model.provisional import PROVISIONAL_BASE, Edit, JobMerge, ProvisionalAttempt
from scheduler.model.types import Capacity, CronSchedule, Gpus, Taint, TaintEffect, UpdatePolicy
from scheduler.replication.admission import Admission
from scheduler.state.apply.merge import runtime_digest
from scheduler.state.apply.nodes.status_reports import STOP_RECORDS_MAX
from scheduler.state.results import decode_result, encode_result
from tests.support.budget import SOAK
from tests.support.models import always
from tests.support.scheduler.scheduler_world import BAD, GIB, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail, node_summaries

NUMBERS = (-(1 << 63), -1, 0, 1 << 31, 1 << 47, 1 << 53, 1 << 60, (1 << 63) - 1, (1 << 64) - 1)
TEXTS = ("", "\0/.²", "a2", "default/web.²", "default/web.99999", "default/web." + "9" * 5000)


def variants(value: Any) -> Iterator[Any]:
    """Copies of decoded MessagePack with one value replaced."""
    match value:
        case bool():
            yield not value
        case int():
            yield from NUMBERS
        case str():
            yield from TEXTS
        case None:
            yield from ([], NUMBERS[-1])
        case list():
            yield from (None, [], value * 2)
            for at, item in enumerate(value):
                yield from ([*value[:at], other, *value[at + 1 :]] for other in variants(item))
        case dict():
            yield None
            for key, item in value.items():
                yield from ({text: item} for text in TEXTS)
                yield from (value | {key: other} for other in variants(item))


def cluster() -> tuple[SchedulerWorld, list[commands.Command]]:
    """A cluster with running and pending allocations, and valid commands of every type for it."""
    world = SchedulerWorld()
    for node in ("a1", "a2", "a3"):
        world.register(node, gpus=Gpus(1, "t4"))
    world.lose("a3")
    world.overcommit(cpu=1000, memory=200)
    world.submit(job(replicas=2, gpu_thousandths=300))
    world.plan(world.at("default/web.0", "a1"))
    world.runs("default/web.0")
    world.submit(job("urgent", priority=5, gpu_thousandths=1000))
    world.submit(job("cron", kind="batch", cron=CronSchedule("* * * * *")))
    now = world.now_ms + 600_000
    session = world.apply(commands.OpenSession(5000, "test", now)).session
    victim = ("default/web.0", world.formatted("default/web.0").epoch)
    preemption = world.at("default/urgent.0", "a1", victims=(victim,))
    taints = (Taint("k", "v", TaintEffect.NO_EXECUTE),)
    capacity = Capacity(4000, GIB, 100, GIB, {"x.io/a": 1})
    update = job(replicas=2, ports=(80,), update=UpdatePolicy(1, 10, 1, 1000, True))
    first, available = PROVISIONAL_BASE, job("cache", replicas=2, consistency="available")
    attempts = (
        ProvisionalAttempt(0, first + 1, "a1", now, now, now),
        ProvisionalAttempt(1, first + 1, "a2", now, exit=BAD),
    )
    edits = (Edit(first, 1, now, "submit", available, "p", b"d"),)
    merged = JobMerge("default/cache", False, edits, attempts, runtime_digest(available), ((500, 1), (501, 2)))
    return world, [
        commands.RegisterNode("a1", "i1", "b1", capacity, "full", "", "", now, {"k": "v"}, gpus=Gpus(1, "t4")),
        commands.ReportStatus("a1", "i1", (commands.AllocationStatus(*victim, 9, "exited", 7, "cg", BAD),), now),
        commands.StopUnknown("a1", (("default/other.0", 3),), now),
        commands.SubmitJob(update, "r", -1, now),
        commands.MergeProvisional("n1/s", 5, first + 9, (merged,), True, now),
        commands.SubmitJobs(((job("other"), 0), (job(replicas=3), -1)), "all", now),
        commands.AdvanceTime(),
        commands.RecordRevert("node a1"),
        commands.StopJob("default", "web", "r", now),
        commands.ScaleJob("default", "web", 3, "scale", now),
        commands.AutoscaleJob("default/web", 1, 2, 3, "load", now),
        commands.AddGateway("edge"),
        commands.RemoveGateway("edge", 1),
        commands.RestartJob("default", "web", "restart", now),
        commands.Plan((world.at("default/web.1", "a2", spares=(("a1", 1),)), preemption), "n1", "", now),
        commands.Rebalance("default", "balance", (Move("default/web.0", 1, "a1", "a2", "why"),), "", now),
        commands.AdvanceMoves("rebalancer", "default", 1, now),
        commands.NodesLost((commands.Loss("a1", "i1", 1, 5),), "n1", now),
        commands.Migrate(*victim, "a2", "test", now),
        commands.ReportMigration("a1", (MigrationReport(1, Step.OFFERED, "checkpoint", b"c"),), now),
        commands.AbortMigration(1, "late", now),
        commands.NodeSettled("a1", 1, now),
        commands.SetLeaseBound(20_000),
        commands.ReportStatuses(
            (commands.ReportStatus("a1", "i1", (commands.AllocationStatus(*victim, 9, "running", 7, "", None),), now),),
            now,
        ),
        commands.SetNodeState("a1", "draining", now),
        commands.SetNodeLabels("a1", {"k": "v"}, (), now),
        commands.SetNodeTaints("a1", taints, (), now),
        commands.SetNodeImages("a1", ("docker.io/library/redis:7",)),
        commands.RemoveNode("a3", now),
        commands.Evict(("a1",), now),
        commands.SetOwners(1, ("n1", "n2"), "n1", "", now),
        commands.PurgeJob("default", "web", now),
        commands.Collect(now, 0, 10, now),
        commands.OpenSession(5000, "", now),
        commands.EndSessions((session,), "closed", now),
        commands.Once(session, 1, commands.AcquireLock("lock", True, now)),
        commands.CreateJoinToken(commands.JoinToken("a" * 64, "node", "", ("default",), 1, now + 1), now),
        commands.Enrol("a" * 64, "node", "new", "default", "key", now),
        commands.RevokeJoinToken("a" * 12),
        commands.CreateApiToken(commands.ApiToken(digest="b" * 64, name="ci", scope="read", expires_ms=now + 1), now),
        commands.RevokeApiToken("b" * 12),
        commands.RevokeIdentity("node", "new", now),
        commands.RollOut((commands.RolloutTarget("default/web", 1),), now),
        commands.PromoteJob("default", "web", 1, now),
        commands.SetNamespace("default", {"cpu": 5000}, ("memory",), 2, now),
        commands.PutObject("config-map", "default", "web", ("k",), b"\x80", 0, 0),
        commands.ReencryptSecret("default", "web", 1, b"\x80"),
        commands.PinRevision("default/web.0", 1, "app:1", "sha256:" + "a" * 64),
        commands.RemoveObject("config-map", "default", "web", False, 0),
        commands.SetPool("default", 200, 100, now),
        commands.RemovePool("default", now),
        commands.RemoveVolume("default", "data"),
        commands.ReportVolumes("a1", "i1", (("default/data", 7),), 1),
        commands.AdoptVolume("default", "data", "a1", 1),
        commands.PutRoute(RouteSpec(name="web", backends=(Backend(service="web"),)), ("default",)),
        commands.RemoveRoute("default", "web"),
        commands.PutNetworkPolicy(NetworkPolicySpec(name="web", ingress=())),
        commands.RemoveNetworkPolicy("default", "web"),
        commands.PutService(ServiceSpec(name="web", selector={"app": "web"}, ports=(ServicePort(port=80),))),
        commands.RemoveService("default", "web"),
        commands.ChangeMember("default/shop", 0, True, commands.SubmitJob(job(), "member", -1, now)),
        commands.StartRuns((commands.Run("default/cron", 1, now),), now),
        commands.Reserve(now),
        commands.UpgradeState(1, 1, 0, b"part", True),
        commands.DelayJob("default/web", 1, now + 1, "cleaner", now),
        commands.SetSite("north", {"europe": 5.0}, CarbonSeries((now,), (90.0,)), CarbonSeries((now,), (80.0,)), now),
        commands.RemoveSite("north", now),
        commands.SetNodeFacts(("a1",), NodeFacts("north", Price(1.0), PowerCurve((1.0, 2.0))), False),
        commands.QuarantineJob("default/web", 1, "bug", now),
        commands.SetProfile("default", "binpack", now),
        commands.SetLearnedPolicy("shadow", LearnedPolicy(model=always("binpack"))),
        commands.RecordDecision(1, PolicyDecision(now, "shadow", "binpack", "why", "outcome")),
    ]


WORLD, COMMANDS = cluster()
SNAPSHOT = list(WORLD.state.freeze().chunks())


def apply_and_use(data: bytes) -> None:
    world = SchedulerWorld()
    state = world.state
    state.restore(WORLD.state.index, 1, SNAPSHOT)
    result = state.apply(state.index + 1, 1, data)
    assert decode_result(encode_result(result)).code == result.code
    world.schedule()
    for record in state.store.jobs:
        assert next_ms(CronSchedule("* * * * *"), max(record.runs.due_ms, record.status.time_ms))
        msgspec.json.encode((result.changes, job_detail(state, record.id), explain(state, record.id, world.now_ms)))
    for node in node_summaries(state):
        decode_frame(encode_frame(Frame("", 0, 0, Desired(1, 1, *state.desired_for(node.id)))))
    FSM().restore(state.index, 1, state.freeze().chunks())


def test_every_command_type_is_covered() -> None:
    assert {type(command) for command in COMMANDS} == set(get_args(commands.Command))


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
def test_boundary_values_are_rejected_or_harmless(command: commands.Command) -> None:
    admitted = {}
    for variant in variants(msgspec.msgpack.decode(commands.encode(command))[1]):
        try:
            admitted[Admission().admit(msgspec.msgpack.encode((1, variant)))] = variant
        except BadCommand:
            continue
    assert admitted
    failures = []
    # The step shares no factor with the lengths of NUMBERS and TEXTS, so that the sample has each of their values.
    for data, variant in islice(admitted.items(), 0, None, 1 if SOAK else 11):
        try:
            apply_and_use(data)
        except Exception as error:
            failures.append(f"{error!r:.100}: {variant!r:.400}")
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


def test_agent_cannot_create_unlimited_stop_records() -> None:
    world = SchedulerWorld("a1")
    for name in ("default/x.0", "default/y.0"):
        world.apply(commands.StopUnknown("a1", tuple((name, epoch) for epoch in range(STOP_RECORDS_MAX - 1)), 1))
    assert len(world.state.desired_for("a1")[1]) == STOP_RECORDS_MAX
