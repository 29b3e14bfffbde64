"""The cluster's limits, and each namespace's share of them."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from scheduler.explain.placement import why_not_placed
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.limits import LIMITS, STATUS_BYTES_MAX
from scheduler.model.networking.catalog import DYNAMIC_PORTS, ServiceSpec
from scheduler.model.networking.routes import Backend, Match, RouteSpec
from scheduler.model.types import Exit, ResolvedJob
from scheduler.replication import events
from scheduler.state.tables import services
from scheduler.state.tables.jobs import REQUESTS_KEPT_MIN
from tests.support.limits import set_shares, shrink
from tests.support.scheduler.scheduler_world import SchedulerWorld

PORT = {"ports": [{"containerPort": 80}]}


def job(name: str = "web", namespace: str = "default", **fields: Any) -> ResolvedJob:
    return resolve_object({"name": name, "namespace": namespace, "command": ["/bin/true"]} | fields)


def submit(**fields: Any) -> Any:
    return lambda namespace, n: commands.SubmitJob(job(f"j{n}", namespace, **fields), "r", -1, 1_000_000)


def service(namespace: str, n: int) -> commands.Command:
    ports = [{"port": 80, "nodePort": 30_000 + 100 * len(namespace) + n}]
    spec = {"name": f"s{n}", "namespace": namespace, "selector": {"app": "web"}, "ports": ports}
    return commands.PutService(msgspec.convert(spec, ServiceSpec))


def route(namespace: str, n: int) -> commands.Command:
    match = Match(hosts=(f"{namespace}.test",))
    return commands.PutRoute(
        RouteSpec(name=f"r{n}", namespace=namespace, match=match, backends=(Backend(service="a"),))
    )


def config_map(namespace: str, n: int) -> commands.Command:
    return commands.PutObject("config-map", namespace, f"c{n}", ("k",), bytes(100), 0, 1)


def token(namespace: str, n: int) -> commands.Command:
    stored = commands.ApiToken(digest=f"{namespace}{n}", name="t", scope="read", namespaces=(namespace,))
    return commands.CreateApiToken(stored, 1)


ADDS = {
    **dict.fromkeys(("jobs", "job-bytes", "replicas", "replica-ports"), submit(**PORT)),
    "system-jobs": submit(kind="system"),
    "autoscaled-jobs": submit(autoscaling={"maxReplicas": 2}),
    **dict.fromkeys(
        ("deadline-jobs", "deadline-replicas"), submit(kind="batch", estimated_run_time="1m", deadline="1h")
    ),
    **dict.fromkeys(("services", "service-bytes", "service-ports", "node-ports"), service),
    **dict.fromkeys(("routes", "route-bytes"), route),
    **dict.fromkeys(("objects", "object-bytes"), config_map),
    "tokens": token,
}
"""For each limit that refuses requests, a command that adds to it."""


def restore(world: SchedulerWorld) -> None:
    """Continue from a snapshot, whose recount must equal the usage that was kept incrementally."""
    state = FSM()
    state.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert state.store.usage.by_namespace == world.state.store.usage.by_namespace
    assert state.store.nodes.dynamic_held_by == world.state.store.nodes.dynamic_held_by
    world.state = state


def used(world: SchedulerWorld, limit: str, namespace: str = "default") -> int:
    return world.state.store.usage.of(namespace).get(limit, 0)


def scale(world: SchedulerWorld, replicas: int, name: str = "web") -> Any:
    return world.apply(commands.ScaleJob("default", name, replicas, f"scale-{world.state.index}", world.now_ms))


def test_default_shares_leave_most_of_each_limit_to_other_namespaces() -> None:
    assert all(4 * limit.share <= limit.cluster for limit in LIMITS.values())
    assert LIMITS["host-ports"].cluster == len(DYNAMIC_PORTS)
    assert LIMITS["jobs"].cluster + LIMITS["services"].cluster < services.ADDRESSES, "virtual IPs cannot run out"


@pytest.mark.parametrize("limit", ADDS)
def test_namespace_at_its_share_is_refused_and_others_are_not(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world, add = SchedulerWorld("a1"), ADDS[limit]
    assert world.apply(add("noisy", 0)).ok
    per_object = used(world, limit, "noisy")
    shrink(monkeypatch, limit, cluster=4 * per_object, share=2 * per_object)
    assert world.apply(add("noisy", 1)).ok
    restore(world)
    refused = world.apply(add("noisy", 2))
    assert refused.code == "over-limit"
    with_usage = (
        f"namespace noisy uses {2 * per_object} of its share of {2 * per_object} {limit}, and needs {per_object} more"
    )
    if limit in ("job-bytes", "route-bytes", "object-bytes"):  # the usage would tell the length of hidden values
        assert refused.message == f"namespace noisy would exceed its share of {2 * per_object} {limit}"
        assert refused.hint.endswith(f"skerry namespace set noisy {limit}={4 * per_object}")
    else:
        assert refused.message == with_usage
        assert refused.hint.endswith(f"skerry namespace set noisy {limit}={3 * per_object}")
    assert world.apply(add("shop", 0)).ok
    set_shares(world, {limit: 4 * per_object}, "noisy")
    assert world.apply(add("noisy", 2)).ok
    assert world.apply(add("noisy", 3)).message.startswith("the cluster ")
    assert world.apply(commands.SetNamespace("noisy", {limit: 5 * per_object}, (), 0, 1)).code == "bad-quota"


def test_namespace_above_a_lowered_share_can_shrink_but_not_grow() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=300, **PORT))
    world.apply(config_map("default", 0))
    set_shares(world, dict.fromkeys(LIMITS, 0))
    assert scale(world, 301).code == "over-limit"
    assert world.apply(commands.RestartJob("default", "web", "restart", 1)).code == "over-limit"
    assert world.submit(job(replicas=300, **PORT)).outcome == "unchanged"
    assert scale(world, 100).ok
    assert world.stop().ok
    assert world.apply(commands.RemoveObject("config-map", "default", "c0", False, 1)).ok
    world.apply(commands.Collect(world.now_ms + 1, 0, 1000, world.now_ms))
    assert list(+world.state.store.usage.total) == ["history-bytes"]


def test_autoscaler_and_transaction_stay_within_the_share() -> None:
    world = SchedulerWorld("a1")
    set_shares(world, {"replicas": 3})
    first = world.submit(job(autoscaling={"maxReplicas": 9}))
    assert world.apply(commands.AutoscaleJob("default/web", 1, first.index, 4, "busy", 1)).code == "over-limit"
    both = ((job("a", replicas=2), -1), (job("b"), -1))
    assert world.apply(commands.SubmitJobs(both, "both", 1)).code == "over-limit"
    assert used(world, "replicas") == 1


def test_earlier_revisions_count_until_they_drop_out() -> None:
    world = SchedulerWorld()
    sizes = []
    for number in range(13):
        world.submit(job(env={"V": f"{number:04000}"}))
        sizes.append(used(world, "job-bytes"))
    assert sizes == [sizes[0] * min(11, count) for count in range(1, 14)]
    set_shares(world, {"job-bytes": sizes[-1]})
    restore(world)
    assert world.submit(job(env={"V": "x" * 4000})).ok
    assert world.submit(job(env={"V": "x" * 4001})).code == "over-limit"


@pytest.mark.parametrize(("limit", "share"), [("jobs", 3), ("replicas", 6)])
def test_submission_collects_the_oldest_finished_jobs_of_its_namespace_to_make_room(limit: str, share: int) -> None:
    world = SchedulerWorld()
    world.submit(job("elsewhere", "shop", replicas=0, kind="batch"))
    set_shares(world, {limit: share})
    for name in ("awaited", "old", "recent"):
        world.submit(job(name, replicas=2, **PORT))
    new = job("new", replicas=2, depends_on=["awaited"], **PORT)
    assert world.submit(new).code == "over-limit"
    for name in ("awaited", "old", "recent"):
        world.stop(name)
    assert world.submit(new).ok
    assert sorted(record.name for record in world.state.store.jobs) == ["awaited", "elsewhere", "new", "recent"]
    restore(world)


def test_finished_jobs_of_one_namespace_do_not_push_out_those_of_another() -> None:
    world = SchedulerWorld()
    world.submit(job("report", "shop", replicas=0, kind="batch"))
    for name in "abc":
        world.submit(job(name, replicas=0, kind="batch"))
    assert world.apply(commands.Collect(0, 2, 1000, world.now_ms)).jobs == ("default/a", "default/b")


def test_request_ids_beyond_the_share_are_forgotten_sooner() -> None:
    world = SchedulerWorld()
    set_shares(world, {"request-ids": 2})
    world.submit(job())
    assert all(world.stop(request=f"stop-{number}").ok for number in range(20))
    assert used(world, "request-ids") == REQUESTS_KEPT_MIN
    assert world.stop(request="stop-19").repeated


def test_scaled_down_job_does_not_keep_memory_for_its_largest_size() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=1000))
    world.plan(world.at("default/web.500", "a1"))
    scale(world, 0)
    world.ends("default/web.500")
    assert not len(world.state.store.jobs.by_id["default/web"].newest)


def test_namespace_gets_only_its_share_of_host_ports_per_address() -> None:
    world = SchedulerWorld("a1", "a2")
    set_shares(world, {"host-ports": 2})
    world.submit(job(replicas=3, **PORT))
    result = world.plan(*(world.at(f"default/web.{n}", node) for n, node in enumerate(("a1", "a2", "a1"))))
    assert [refusal.code for refusal in result.refused] == ["no-free-port"]
    restore(world)
    assert "skerry namespace set default host-ports=" in why_not_placed(world.state, "default/web", world.now_ms, ())
    world.submit(job("web", "shop", **PORT))
    result = world.schedule()
    assert ([placement[0] for placement in result.placed], result.refused) == (["shop/web.0"], ())
    scale(world, 0)
    world.ends("default/web.0")
    world.ends("default/web.1")
    assert list(world.state.store.nodes.dynamic_held_by) == ["shop"]


def test_allocation_beyond_the_share_of_volumes_stays_pending() -> None:
    world = SchedulerWorld("a1")
    set_shares(world, {"volumes": 1})
    volumes = [{"name": "data", "local": {"name": "data", "per_allocation": True}}]
    mounts = [{"name": "data", "mountPath": "/data"}]
    for namespace in ("default", "shop"):
        world.submit(job("db", namespace, replicas=2, volumes=volumes, volumeMounts=mounts))
    world.schedule()
    restore(world)
    assert (used(world, "volumes"), used(world, "volumes", "shop")) == (1, 2)
    assert "its share of 1 volumes" in why_not_placed(world.state, "default/db", world.now_ms, ())


def test_operator_and_node_data_is_limited_in_bytes() -> None:
    world = SchedulerWorld("a1")
    assert world.apply(commands.RevokeIdentity("node", "n" * 100_000, 1)).code == "over-limit"
    assert not len(world.state.store.identities.enrolments)
    world.submit(job())
    world.schedule()
    world.ends("default/web.0", Exit(1, None, "exited", True, "€" * STATUS_BYTES_MAX))
    assert [end.detail for _, end in world.state.store.attempts.exits.items()] == ["€" * (STATUS_BYTES_MAX // 3)]


def test_events_are_limited_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "EVENT_BYTES_MAX", 2500)
    broker = events.EventBroker()
    for index in range(1, 6):
        broker.add(index, [("roll", {"why": "x" * 1000})])
    assert broker.dropped_index == 3
