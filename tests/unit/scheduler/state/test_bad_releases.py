"""A bad release meets an ordinary event. The tests look at what the nodes are told to run."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agents.node.fingerprint import driver_labels
from cluster.auth import Caller, Scope
from cluster.errors import Forbidden
from scheduler.api.endpoints.failing_jobs import survey_jobs
from scheduler.api.endpoints.jobs import JobHandlers, RollbackRequest
from scheduler.api.security.access import check_existing_job
from scheduler.explain.placement import explain
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.catalog import ServicePort, ServiceSpec
from scheduler.model.networking.routes import Backend
from scheduler.model.types import ContainerStatus, ResolvedJob, Taint, TaintEffect
from scheduler.replication.proposals import Applied
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.jobs.history import REVISIONS_KEPT
from scheduler.state.catalog.feed import CatalogFeed
from scheduler.state.tables.jobs import NO_REVISIONS
from scheduler.state.tables.secrets import users
from tests.support.api_calls import api_call
from tests.support.scheduler.forks import ForkedWorld, decisions
from tests.support.scheduler.rollouts import WEB, RolloutWorld
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

ONE_AT_A_TIME = {"rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}}
SURGE = {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}}
ON_DELETE = {"type": "OnDelete"}
ROLLS_BACK = ONE_AT_A_TIME | {"auto_rollback": True}
SYSTEM: dict[str, Any] = {"kind": "system", "replicas": None, "on_disconnect": None, "strategy": None}
DEADLINE_S = 20
APART = {
    "podAntiAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": [
            {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "skerry/node"}
        ]
    }
}


def cpu(amount: str) -> dict[str, Any]:
    return {"resources": {"requests": {"cpu": amount}}}


BAD_RELEASES = {
    "never-ready": ("bad", {}),
    "exits": ("exits", {}),
    "too-large": ("2", cpu("3900m") | {"nodeSelector": {"size": "large"}}),
}


def act_as_nodes(world: SchedulerWorld, unready: Collection[str]) -> None:
    """Place, stop and start attempts. The release ``exits`` exits, and those in `unready` fail their probes."""
    world.schedule()
    for entry in map(world.state.registration, list(world.state.store.nodes.slot_of)):
        if entry is None or entry.lost_index:
            continue
        assigned, stops = world.state.desired_for(entry.node)
        where: dict[str, Any] = {"node": entry.node, "incarnation": entry.incarnation}
        for stop in stops:
            world.report(stop.allocation, "exited", STOPPED, epoch=stop.epoch, **where)
        for one in assigned:
            release = one.workload.task.env.get("V")
            end = BAD if release == "exits" else None
            state = "exited" if end else "running"
            world.report(one.allocation, state, end, epoch=one.epoch, ready=release not in unready, **where)


class Cluster(RolloutWorld):
    """A cluster that runs the release ``1`` of a job with these fields."""

    def __init__(self, nodes: int = 3, **fields: Any) -> None:
        super().__init__(*(f"a{number + 1}" for number in range(nodes)))
        self.unready = {"bad"}
        self.fields = {"replicas": 3, "strategy": ONE_AT_A_TIME, "on_disconnect": "replace"} | fields
        self.fields = {name: value for name, value in self.fields.items() if value is not None}
        self.release("1")

    def file(self, release: str, **fields: Any) -> ResolvedJob:
        common: dict[str, Any] = {"name": "web", "command": ["/bin/a"], "env": {"V": release}, "labels": {"app": "web"}}
        if self.fields.get("strategy", {}).get("type") != "Recreate":
            common["progressDeadlineSeconds"] = DEADLINE_S
        return resolve_object(common | self.fields | fields)

    def release(self, release: str, **fields: Any) -> None:
        assert self.submit(self.file(release, **fields)).ok
        self.settle(seconds=15)

    def scale(self, replicas: int) -> None:
        assert self.apply(commands.ScaleJob("default", "web", replicas, f"scale-{self.now_ms}", self.now_ms)).ok

    def nodes_act(self, *, broken: str = "") -> None:
        act_as_nodes(self, self.unready)

    def serving(self) -> Counter[str]:
        """Count the ready copies by release."""
        store = self.state.store
        return Counter(
            one.workload.task.env["V"]
            for node in store.nodes.slot_of
            for one in self.state.desired_for(node)[0]
            if one.workload.job == "web" and store.attempts.is_ready(store.find(one.allocation, one.epoch))
        )

    def good_copy(self) -> tuple[str, str]:
        """Return the last ready allocation of the first release, and its node."""
        *_, last = (one for one in job_detail(self.state, WEB).allocations if one.ready and one.revision == 1)
        assert last.node is not None
        return last.id, last.node

    def reason(self) -> str:
        explanation = explain(self.state, WEB, self.now_ms)
        assert explanation is not None
        return explanation.reason

    def was_rolled_back(self) -> bool:
        return any(revision.rolled_back_from for revision in self.state.history(WEB) or ())


def crash(cluster: Cluster) -> None:
    cluster.ends(cluster.good_copy()[0], BAD)


def reboot(cluster: Cluster) -> None:
    cluster.register(cluster.good_copy()[1], incarnation="i2", boot="b2")


def lose_node(cluster: Cluster) -> None:
    cluster.lose(cluster.good_copy()[1])


def evict(cluster: Cluster) -> None:
    _, node = cluster.good_copy()
    cluster.submit(job("urgent", cpu_millicores=4000, priority=100, node_selector=(("skerry/node", node),)))
    cluster.settle(seconds=3)
    assert cluster.state_of("default/urgent.0") == "running"
    cluster.stop("urgent")


def fail_probes(cluster: Cluster) -> None:
    cluster.unready.add("1")
    cluster.settle(seconds=4)
    cluster.unready.remove("1")


EVENTS = [crash, reboot, lose_node, evict, fail_probes]


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("release", BAD_RELEASES)
@pytest.mark.parametrize(
    ("fields", "floor"),
    [({}, 2), ({"strategy": SURGE}, 3), ({"gang": True}, 2), ({"podManagementPolicy": "OrderedReady"}, 2)],
    ids=["rolling", "surge", "gang", "ordered"],
)
@pytest.mark.slow_combinations
def test_good_copies_return_with_their_revision(
    event: Callable[[Cluster], None], release: str, fields: dict[str, Any], floor: int
) -> None:
    cluster = Cluster(**fields)
    name, changes = BAD_RELEASES[release]
    cluster.release(name, **changes)
    floor = 3 if release == "too-large" else floor
    assert cluster.serving() == {"1": floor}
    event(cluster)
    cluster.settle(seconds=30)
    assert cluster.serving() == {"1": floor}
    assert "its rollout has stalled" in cluster.reason()
    cluster.release("3")
    cluster.settle(seconds=10)
    assert cluster.serving() == {"3": 3}


@pytest.mark.parametrize("event", [crash, reboot, evict, fail_probes])
@pytest.mark.parametrize("release", ["bad", "2"], ids=["never-ready", "no-node"])
@pytest.mark.slow_combinations
def test_system_job_keeps_its_good_copies(event: Callable[[Cluster], None], release: str) -> None:
    cluster = Cluster(**SYSTEM)
    cluster.release(release, **({"nodeSelector": {"rol": "edge"}} if release == "2" else {}))
    event(cluster)
    cluster.settle(seconds=30)
    assert (cluster.serving(), cluster.rollout().phase) == ({"1": 3 if release == "2" else 2}, "stalled")


def test_system_job_without_a_node_is_rolled_back() -> None:
    cluster = Cluster(**SYSTEM | {"strategy": {"auto_rollback": True}})
    cluster.release("2", nodeSelector={"rol": "edge"})
    assert "rol=edge" in cluster.reason()
    cluster.settle(seconds=DEADLINE_S)
    assert cluster.serving() == {"1": 3}


@pytest.mark.parametrize("groups", [[["a1"], ["a2"], ["a3"]], [["a1", "a2", "a3"]]], ids=["in-turn", "at-once"])
@pytest.mark.parametrize("mistake", [{"nodeSelector": {"rol": "edge"}}, {"tolerations": []}])
@pytest.mark.slow_combinations
def test_system_job_returns_to_drained_nodes_while_its_release_fits_none(
    mistake: dict[str, Any], groups: list[list[str]]
) -> None:
    cluster = Cluster(**SYSTEM, tolerations=[{"key": "edge", "operator": "Exists"}])
    for node in ("a1", "a2", "a3"):
        cluster.apply(commands.SetNodeTaints(node, (Taint("edge", "", TaintEffect.NO_SCHEDULE),), (), cluster.now_ms))
    cluster.release("2", **mistake)
    for nodes in groups:
        for node in nodes:
            cluster.cordon(node, "draining")
        cluster.settle(seconds=5)
        uncordon(cluster)
        cluster.settle(seconds=5)
    cluster.settle(seconds=DEADLINE_S)
    assert (cluster.serving(), cluster.rollout().phase) == ({"1": 3}, "stalled")


def test_status_names_a_system_job_that_an_update_without_a_rollout_left_without_a_node() -> None:
    def unready() -> list[str]:
        return [entry.job for entry in asyncio.run(survey_jobs(cluster.state, cluster.now_ms + 20_000)).unready]

    cluster = Cluster(**SYSTEM | {"strategy": ON_DELETE})
    cluster.release("2", nodeSelector={"rol": "edge"})
    assert (cluster.serving(), unready()) == ({}, [WEB])
    cluster.release("3")
    assert (cluster.serving(), unready()) == ({"3": 3}, [])
    for node in ("a1", "a2", "a3"):
        cluster.cordon(node, "draining")
    cluster.settle(seconds=5)
    assert (cluster.serving(), unready()) == ({}, []), "no release is at fault"


def test_system_job_leaves_the_other_nodes_once_its_revision_has_one() -> None:
    cluster = Cluster(**SYSTEM)
    cluster.release("2", nodeSelector={"role": "edge"})
    cluster.apply(commands.SetNodeLabels("a3", {"role": "edge"}, (), cluster.now_ms))
    cluster.settle(seconds=30)
    assert (cluster.serving(), cluster.rollout().phase) == ({"2": 1}, "done")


def test_new_node_gets_the_stable_revision_of_a_stalled_system_job() -> None:
    cluster = Cluster(**SYSTEM)
    cluster.release("bad")
    cluster.register("a4")
    cluster.settle(seconds=5)
    assert cluster.serving() == {"1": 3}


def test_new_node_does_not_inherit_the_revision_of_a_vacant_ordinal() -> None:
    cluster = Cluster(**SYSTEM)
    cluster.release("exits")
    cluster.lose("a1")
    cluster.release("3")
    cluster.release("bad")
    cluster.register("a4")
    cluster.settle(seconds=5)
    assert cluster.serving() == {"3": 2}


def test_system_job_is_not_rolled_back_because_its_only_node_is_cordoned() -> None:
    cluster = Cluster(**SYSTEM | {"strategy": {"auto_rollback": True}})
    cluster.cordon("a3")
    cluster.release("2", nodeSelector={"skerry/node": "a3"})
    cluster.settle(seconds=2 * DEADLINE_S)
    assert not cluster.was_rolled_back()


def test_old_copy_returns_with_its_own_requests_and_rules() -> None:
    cluster = Cluster(nodes=1, **cpu("1"))
    cluster.release("2", affinity=APART, **cpu("3"))
    crash(cluster)
    cluster.settle(seconds=5)
    assert (cluster.serving(), cluster.free("a1")[0]) == ({"1": 3}, 1000)


@pytest.mark.parametrize("event", [*EVENTS, lambda cluster: cluster.cordon(cluster.good_copy()[1], "draining")])
def test_canary_waits_for_its_promotion(event: Callable[[Cluster], None]) -> None:
    cluster = Cluster(strategy=ONE_AT_A_TIME | {"canary": 1})
    cluster.release("2")
    event(cluster)
    cluster.scale(5)
    cluster.settle(seconds=30)
    assert (cluster.serving(), cluster.rollout().phase) == ({"1": 4, "2": 1}, "canary")
    cluster.promote()
    cluster.settle(seconds=30)
    assert cluster.serving() == {"2": 5}


def test_restart_replaces_the_waiting_canary_and_adds_no_other() -> None:
    cluster = Cluster(strategy=ONE_AT_A_TIME | {"canary": 1})
    cluster.report("default/web.1", "running", ready=False)
    cluster.release("2")
    assert cluster.apply(commands.RestartJob("default", "web", "restart", cluster.now_ms)).ok
    cluster.settle(seconds=30)
    assert (cluster.serving(), cluster.rollout().phase) == ({"1": 2, "2": 1}, "canary")


@pytest.mark.parametrize("release", ["bad", "2"])
@pytest.mark.parametrize("strategy", [ONE_AT_A_TIME, SURGE])
def test_submitting_the_stable_file_again_removes_the_canary(strategy: dict[str, Any], release: str) -> None:
    cluster = Cluster(strategy=strategy | {"canary": 1})
    cluster.release(release)
    cluster.release("1")
    cluster.settle(seconds=30)
    assert (cluster.serving(), cluster.rollout().phase) == ({"1": 3}, "done")


def roll_back(cluster: Cluster) -> None:
    async def propose(command: commands.Command, *, timeout_s: float) -> Applied:
        result = cluster.apply(command)
        return Applied(result.index, 1, result)

    proposer = Mock(propose=propose, barrier=AsyncMock())
    services = Mock(state=cluster.state, wall_ms=lambda: cluster.now_ms, commit_wait=AsyncMock(), proposer=proposer)
    call: Any = api_call(path={"namespace": "default", "name": "web"}, body=RollbackRequest("back"))
    asyncio.run(JobHandlers(services).rollback(call))
    cluster.settle(seconds=60)


@pytest.mark.parametrize(("canary", "first", "second"), [(1, "2", "3"), (0, "bad", "exits")])
def test_rollback_of_an_unfinished_rollout_returns_to_the_stable_revision(canary: int, first: str, second: str) -> None:
    cluster = Cluster(strategy=ONE_AT_A_TIME | {"canary": canary})
    cluster.release(first)
    cluster.release(second)
    roll_back(cluster)
    assert cluster.serving() == {"1": 3}


@pytest.mark.parametrize(("was_promoted", "serving"), [(True, {"2": 3}), (False, {"2": 1, "3": 2})])
def test_rollback_skips_the_canaries_only_of_a_revision_that_was_stable(
    was_promoted: bool, serving: dict[str, int]
) -> None:
    cluster = Cluster(strategy=ONE_AT_A_TIME | {"canary": 1})
    for release in ("2", "3"):
        cluster.release(release)
        if was_promoted or release == "3":
            cluster.promote()
            cluster.settle(seconds=30)
    roll_back(cluster)
    assert cluster.serving() == serving


def test_crash_loop_of_a_surge_allocation_shows_in_the_jobs_state() -> None:
    cluster = Cluster(strategy=SURGE)
    cluster.release("bad")
    container = ContainerStatus("main", "waiting", False, 0, 4, 5, 5, BAD)
    cluster.report("default/web.3", "running", ready=False, containers=(container,))
    assert cluster.state.job_state(WEB) == "crash-looping"


def http(number: int) -> dict[str, Any]:
    return {"ports": [{"name": "http", "containerPort": number}]}


@pytest.mark.parametrize("change", [http(8081), {"ports": []}, {"labels": {"app": "wbe"}}])
@pytest.mark.parametrize("strategy", [SURGE, ON_DELETE])
@pytest.mark.slow_combinations
def test_old_copies_keep_their_traffic(strategy: dict[str, Any], change: dict[str, Any]) -> None:
    def targets() -> list[int]:
        feed.refresh()
        backends = Backend(service="web"), Backend(service="web", port=8080), Backend(service="front")
        return [len(feed.catalog.targets("default", backend)) for backend in backends]

    cluster = Cluster(strategy=strategy, **http(8080))
    feed = CatalogFeed(cluster.state)
    cluster.release("bad", **change)
    front = ServiceSpec(name="front", selector={"app": "web"}, ports=(ServicePort(port=8080),))
    cluster.apply(commands.PutService(front))
    assert targets() == [3, 3, 3]
    cluster.unready.clear()
    if strategy is ON_DELETE:
        for node in ("a1", "a2", "a3"):
            cluster.lose(node)
            cluster.settle(seconds=5)
            cluster.register(node, incarnation="i2", boot="b2")
    cluster.settle(seconds=30)
    assert cluster.serving() == {"bad": 3}
    assert 0 in targets()


def test_secret_counts_as_used_while_on_delete_keeps_a_copy_that_needs_it() -> None:
    cluster = Cluster(strategy=ON_DELETE, replicas=1, envFrom=[{"secretRef": {"name": "login"}}])
    cluster.release("2", envFrom=[])
    assert list(users(cluster.state.store.jobs).values()) == [[WEB]]
    lose_node(cluster)
    cluster.settle(seconds=30)
    assert cluster.serving() == {"2": 1}
    assert users(cluster.state.store.jobs) == {}


def test_route_reaches_the_old_copies_by_a_port_name_that_the_release_has_changed() -> None:
    def targets() -> list[int]:
        feed.refresh()
        return [len(feed.catalog.targets("default", Backend(service="web", port=name))) for name in ("http", "web")]

    cluster = Cluster(strategy=SURGE, **http(8080))
    feed = CatalogFeed(cluster.state)
    cluster.release("bad", ports=[{"name": "web", "containerPort": 8080}])
    assert targets() == [3, 3]
    cluster.unready.clear()
    cluster.settle(seconds=30)
    assert targets() == [0, 3]


def test_added_replicas_run_the_stable_revision_until_the_new_one_is_ready() -> None:
    cluster = Cluster()
    cluster.release("bad")
    cluster.scale(5)
    cluster.settle(seconds=5)
    assert cluster.serving() == {"1": 4}


@pytest.mark.parametrize("strategy", [ONE_AT_A_TIME, SURGE])
def test_fix_rolls_out_when_no_copy_is_ready(strategy: dict[str, Any]) -> None:
    cluster = Cluster(strategy=strategy)
    cluster.unready.add("1")
    cluster.release("bad")
    cluster.release("3")
    cluster.settle(seconds=10)
    assert cluster.serving() == {"3": 3}


def test_second_bad_release_replaces_the_broken_copy_and_not_one_that_fails_for_a_moment() -> None:
    cluster = Cluster()
    cluster.report("default/web.2", "running", ready=False)
    cluster.release("bad")  # it takes the copy that is not ready
    cluster.unready.add("1")
    cluster.settle(seconds=1)
    cluster.release("exits")
    cluster.unready.remove("1")
    cluster.settle(seconds=1)
    assert cluster.serving() == {"1": 2}


@pytest.mark.parametrize("recovers", [False, True])
def test_scale_down_does_not_let_a_bad_release_take_the_last_copy(recovers: bool) -> None:
    cluster = Cluster()
    cluster.report("default/web.2", "running", ready=False)
    cluster.release("bad")
    cluster.scale(1)
    if recovers:  # it was only slow to start
        cluster.unready.clear()
    for _ in range(30):
        cluster.settle(seconds=1)
        assert cluster.serving()
    assert cluster.serving() == {"bad" if recovers else "1": 1}


@pytest.mark.parametrize("replicas", [1, 5])
def test_change_of_count_during_a_surge_keeps_the_good_copies(replicas: int) -> None:
    cluster = Cluster(strategy=SURGE)
    cluster.release("bad")
    cluster.scale(replicas)
    cluster.settle(seconds=5)
    fail_probes(cluster)
    cluster.settle(seconds=5)
    assert cluster.serving() == {"1": replicas}


def test_old_surge_allocation_that_stands_in_for_a_broken_replica_keeps_its_revision() -> None:
    cluster = Cluster(replicas=1, strategy=SURGE)
    cluster.submit(cluster.file("2"))
    while "1" in cluster.serving():
        cluster.settle(seconds=1)
    cluster.release("bad")
    cluster.unready.add("2")
    cluster.settle(seconds=4)
    cluster.unready.remove("2")
    cluster.settle(seconds=5)
    assert cluster.serving() == {"2": 1}


@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize(("release", "canary"), [("bad", 0), ("2", 1)])
@pytest.mark.slow_combinations
def test_scaling_down_and_up_does_not_release_a_revision(replicas: int, release: str, canary: int) -> None:
    cluster = Cluster(strategy=ONE_AT_A_TIME | {"canary": canary})
    cluster.release(release)
    for count in (replicas, 3):
        cluster.scale(count)
        cluster.settle(seconds=30)
        assert cluster.serving()["1"] >= min(count, 2)


def test_service_that_is_updated_while_idle_wakes_with_the_new_revision() -> None:
    cluster = Cluster()
    cluster.release("1", replicas=0)
    cluster.release("2", replicas=0)
    cluster.scale(1)
    cluster.settle(seconds=1)
    assert cluster.serving() == {"2": 1}


@pytest.mark.parametrize("event", [crash, fail_probes])
def test_first_revision_counts_as_stable_although_a_copy_has_just_failed(event: Callable[[Cluster], None]) -> None:
    cluster = Cluster()
    event(cluster)
    cluster.settle(seconds=1)
    cluster.release("bad")
    cluster.scale(8)
    cluster.settle(seconds=10)
    assert cluster.serving() == {"1": 7}


def test_first_revision_counts_as_stable_although_its_copy_has_been_evicted() -> None:
    cluster = Cluster(nodes=1, replicas=1)
    evict(cluster)
    cluster.release("bad")
    cluster.scale(3)
    cluster.settle(seconds=5)
    assert cluster.serving() == {"1": 2}


def test_added_replicas_respect_the_minimum_isolation() -> None:
    cluster = Cluster(replicas=1, image="app", runtimeClassName="oci")
    cluster.register("a4", labels=driver_labels({"oci": "", "gvisor": ""}, {}, [], {}))
    cluster.settle(seconds=5)
    cluster.release("bad", runtimeClassName="gvisor")
    assert cluster.apply(commands.SetNamespace("default", {}, (), 0, cluster.now_ms, minimum_isolation="sandbox")).ok
    cluster.scale(2)
    cluster.settle(seconds=3)
    assert [one.workload.task.runtime_class_name for one in cluster.state.desired_for("a4")[0]] == ["gvisor"] * 2


def test_scaling_needs_the_permissions_of_the_stable_revision() -> None:
    mount = {"name": "root", "mountPath": "/host"}
    cluster = Cluster(replicas=1, volumes=[{"name": "root", "hostPath": {"path": "/"}}], volumeMounts=[mount])
    cluster.release("bad", volumes=[], volumeMounts=[])
    with pytest.raises(Forbidden, match="host-paths"):
        check_existing_job(Caller(scope=Scope.SUBMIT), cluster.state.store, WEB)


@pytest.mark.parametrize("fields", [{"podManagementPolicy": "OrderedReady"}, cpu("3")], ids=["ordered", "full"])
def test_rollback_replaces_the_broken_copy_after_a_scale_up(fields: dict[str, Any]) -> None:
    cluster = Cluster(strategy=ROLLS_BACK, **fields)
    cluster.release("bad")
    cluster.scale(4)
    cluster.settle(seconds=3 * DEADLINE_S)
    assert cluster.serving()["1"] >= 3


def test_working_release_goes_on_after_an_outage_in_which_the_old_copies_broke() -> None:
    cluster = Cluster(nodes=4, replicas=4, on_disconnect="keep")
    cluster.submit(cluster.file("2"))
    cluster.settle(seconds=2)
    cluster.lose("a1", "a2", "a3")
    cluster.settle(seconds=2 * DEADLINE_S)
    cluster.unready.add("1")
    for node in ("a1", "a2", "a3"):
        cluster.register(node)
    cluster.settle(seconds=30)
    assert cluster.serving() == {"2": 4}


def test_fix_with_a_canary_reaches_an_ordered_service_without_a_ready_copy() -> None:
    cluster = Cluster(podManagementPolicy="OrderedReady", strategy=ONE_AT_A_TIME | {"canary": 1})
    cluster.unready.add("1")
    cluster.settle(seconds=2)
    cluster.release("3")
    assert cluster.serving() == {"3": 1}


@pytest.mark.parametrize("event", [lose_node, evict])
def test_rollout_from_a_backup_without_revisions_keeps_its_good_copies(event: Callable[[Cluster], None]) -> None:
    cluster = Cluster()
    cluster.release("bad")
    jobs = cluster.state.store.jobs
    jobs.by_id[WEB].assign(NO_REVISIONS)
    jobs.save(jobs.by_id[WEB])
    event(cluster)
    cluster.settle(seconds=30)
    assert cluster.serving() == {"1": 2}


def test_history_keeps_every_revision_that_an_allocation_has() -> None:
    count = REVISIONS_KEPT + 3
    cluster = Cluster(replicas=count, strategy={"type": "OnDelete"})
    for ordinal in range(1, count):
        cluster.submit(cluster.file(str(ordinal + 1)))
        cluster.scale(ordinal)
        cluster.settle(seconds=1)
        cluster.scale(count)
        cluster.settle(seconds=1)
    assert cluster.serving() == {str(release + 1): 1 for release in range(count)}


@pytest.mark.parametrize("surge", [0, 1])
def test_change_of_strategy_resumes_a_stalled_rollout(surge: int) -> None:
    cluster = Cluster(strategy=SURGE, affinity=APART)
    cluster.release("2")
    cluster.settle(seconds=DEADLINE_S)
    assert "stalled at 0 of 3: default/web.3 (revision 2) waits for a node" in cluster.reason()
    cluster.release("2", strategy={"rollingUpdate": {"maxUnavailable": 1, "maxSurge": surge}})
    cluster.settle(seconds=10)
    assert cluster.serving() == {"2": 3}


@pytest.mark.parametrize("release", BAD_RELEASES)
@pytest.mark.parametrize("strategy", [ONE_AT_A_TIME, SURGE])
def test_own_failure_is_rolled_back(release: str, strategy: dict[str, Any]) -> None:
    cluster = Cluster(strategy=strategy | {"auto_rollback": True})
    name, changes = BAD_RELEASES[release]
    cluster.release(name, **changes)
    cluster.settle(seconds=DEADLINE_S)
    assert (cluster.was_rolled_back(), cluster.serving()) == (True, {"1": 3})


def test_release_that_selects_no_node_is_rolled_back_on_a_full_cluster() -> None:
    cluster = Cluster(strategy=SURGE | {"auto_rollback": True}, **cpu("3"))
    cluster.release("2", nodeSelector={"rol": "edge"})
    assert "matches no node" in cluster.reason()
    cluster.settle(seconds=DEADLINE_S)
    assert cluster.was_rolled_back()


def set_quota(cluster: Cluster, millicores: int) -> None:
    assert cluster.apply(commands.SetNamespace("default", {"cpu": millicores}, (), 0, cluster.now_ms)).ok


def first_node(cluster: Cluster) -> str:
    return cluster.formatted("default/web.0").node or ""


def uncordon(cluster: Cluster) -> None:
    for node in ("a1", "a2", "a3"):
        cluster.cordon(node, "ready")


OBSTACLES: dict[str, tuple[Callable[[Cluster], object], Callable[[Cluster], object]]] = {
    "lost": (lambda cluster: cluster.lose(first_node(cluster)), lambda cluster: cluster.register(first_node(cluster))),
    "cordoned": (lambda cluster: cluster.cordon(first_node(cluster)), uncordon),
    "quota": (lambda cluster: set_quota(cluster, 6000), lambda cluster: set_quota(cluster, 20_000)),
    "scaled": (lambda cluster: cluster.scale(9), lambda cluster: cluster.scale(3)),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
@pytest.mark.parametrize("request_cpu", ["3", "3500m"])
@pytest.mark.parametrize("lasts_s", [DEADLINE_S - 2, 3 * DEADLINE_S])
@pytest.mark.slow_combinations
def test_stall_that_is_not_the_revisions_fault_is_not_rolled_back(
    obstacle: str, request_cpu: str, lasts_s: int
) -> None:
    cluster = Cluster(strategy=ROLLS_BACK, **cpu("3"))
    cluster.submit(cluster.file("slow", **cpu(request_cpu)))
    begin, end = OBSTACLES[obstacle]
    begin(cluster)
    cluster.settle(seconds=lasts_s)
    if lasts_s > DEADLINE_S:
        assert "so it is not rolled back" in cluster.reason()
    end(cluster)
    cluster.unready.add("slow")
    cluster.settle(seconds=5)
    cluster.unready.clear()
    cluster.settle(seconds=20)
    assert (cluster.was_rolled_back(), cluster.serving()) == (False, {"slow": 3})


def test_merge_adopts_a_copy_that_runs_its_allocations_revision() -> None:
    cluster = Cluster(consistency="available")
    cluster.release("bad")
    allocation, node = cluster.good_copy()
    side = ForkedWorld(cluster, 1, *{"a1", "a2", "a3"} - {node})
    side.lose(node)
    side.start(allocation)
    cluster.lose(node)
    side.merge()
    assert (decisions(cluster), cluster.serving()) == (["adopted"], {"1": 2})


@pytest.mark.parametrize("is_ready", [True, False])
def test_merge_advances_an_allocation_only_for_a_copy_that_works(is_ready: bool) -> None:
    cluster = Cluster(consistency="available")
    side = ForkedWorld(cluster, 1, "a1", "a2", "a3")
    side.report("default/web.2", "running", ready=False)
    side.submit(cluster.file("2"))  # this side begins with the last allocation, and the other with the first
    side.ends("default/web.2", STOPPED)
    side.start()
    side.report("default/web.2", "running", ready=is_ready)
    cluster.now_ms += 10_000
    side.merge()
    revisions = [allocation.revision for allocation in job_detail(cluster.state, WEB).allocations]
    assert revisions == [2, 1, 2 if is_ready else 1]


def test_first_revision_is_stable_although_its_probes_fail_during_the_update() -> None:
    cluster = Cluster(replicas=1, strategy=ROLLS_BACK)
    cluster.unready.add("1")
    cluster.settle(seconds=2)
    cluster.release("bad")
    cluster.unready.remove("1")
    cluster.settle(seconds=2 * DEADLINE_S)
    assert cluster.serving() == {"1": 1}


def test_added_replicas_run_the_revision_that_serves_if_none_was_ever_stable() -> None:
    cluster = Cluster(replicas=3, strategy={"rollingUpdate": {"maxUnavailable": 2}}, on_disconnect="keep")
    lose_node(cluster)
    cluster.release("bad")
    cluster.scale(5)
    cluster.settle(seconds=5)
    assert cluster.serving() == {"1": 3}


def test_fix_reaches_an_ordered_service_whose_added_replicas_have_not_started() -> None:
    cluster = Cluster(replicas=1, podManagementPolicy="OrderedReady")
    cluster.release("bad")
    cluster.scale(4)
    cluster.release("1", replicas=4)
    cluster.settle(seconds=30)
    assert cluster.serving() == {"1": 4}


def test_canary_waits_for_its_promotion_when_a_scale_down_removes_the_old_copies() -> None:
    cluster = Cluster(gang=True, strategy=ONE_AT_A_TIME | {"canary": 2})
    cluster.release("2")
    cluster.scale(2)
    cluster.settle(seconds=5)
    cluster.scale(5)
    cluster.settle(seconds=10)
    assert cluster.serving() == {"1": 3, "2": 2}


def test_rollback_that_stalls_on_lost_nodes_goes_on_when_they_return() -> None:
    cluster = Cluster(on_disconnect="keep")
    cluster.release("bad")
    good = [one for one in job_detail(cluster.state, WEB).allocations if one.ready]
    nodes = list(dict.fromkeys(one.node for one in good if one.node is not None))
    for node in nodes:
        cluster.lose(node)
    cluster.release("1")
    cluster.settle(seconds=2 * DEADLINE_S)
    for node in nodes:
        cluster.register(node)
    cluster.settle(seconds=15)
    assert cluster.serving() == {"1": 3}


def test_fix_starts_all_members_of_a_gang_that_was_never_placed() -> None:
    cluster = Cluster(gang=True, nodeSelector={"zone": "nowhere"})
    assert cluster.submit(cluster.file("2", nodeSelector={})).ok
    cluster.nodes_act()
    assert cluster.serving() == {"2": 3}


def test_merge_keeps_the_good_copies_of_a_revision_that_only_the_fork_has_rolled_out() -> None:
    cluster = Cluster(consistency="available")
    side = ForkedWorld(cluster, 1, "a1", "a2", "a3")
    for release in ("2", "bad"):
        side.submit(cluster.file(release))
        for _ in range(15):
            if command := rollout_due(side.state.store, side.now_ms)[0]:
                side.apply(command)
            act_as_nodes(side, cluster.unready)
            side.now_ms += 1_000
    cluster.now_ms = side.now_ms
    side.merge()
    assert cluster.serving() == {"2": 2}


def test_second_bad_release_of_an_ordered_service_spares_a_copy_that_fails_for_a_moment() -> None:
    cluster = Cluster(replicas=2, podManagementPolicy="OrderedReady")
    cluster.release("bad")
    cluster.unready |= {"1", "worse"}
    cluster.settle(seconds=2)
    cluster.release("worse")
    cluster.unready.remove("1")
    cluster.settle(seconds=5)
    assert cluster.serving() == {"1": 1}
    cluster.release("2")
    assert cluster.serving() == {"2": 2}


def drain(cluster: Cluster) -> None:
    cluster.cordon(cluster.good_copy()[1], "draining")


@pytest.mark.parametrize("event", [evict, drain])
def test_good_copy_of_an_ordered_service_does_not_wait_for_a_broken_one(event: Callable[[Cluster], None]) -> None:
    budget = {"rollingUpdate": {"maxUnavailable": 1 if event is evict else 2}}  # a drain needs some of it
    cluster = Cluster(podManagementPolicy="OrderedReady", strategy=budget)
    cluster.report("default/web.0", "running", ready=False)
    cluster.release("bad")
    assert cluster.versions()["default/web.0"] == "bad"
    event(cluster)
    cluster.settle(seconds=30)
    assert cluster.serving() == {"1": 2}


@pytest.mark.parametrize(("silence_ms", "waits"), [(None, True), (4_000, True), (500, False)])
def test_rollout_waits_while_the_node_of_a_new_copy_is_silent(silence_ms: int | None, waits: bool) -> None:
    cluster = Cluster(strategy=SURGE, minReadySeconds=5)
    cluster.submit(cluster.file("2"))
    cluster.settle(seconds=2)
    command, due_ms = rollout_due(cluster.state.store, cluster.now_ms + 6_000, silent_ms=lambda node: silence_ms)
    assert (command is None) == waits
    assert command is not None or due_ms is not None


@pytest.mark.parametrize(("silence_ms", "waits"), [(60_000, True), (500, False), (None, False)])
def test_rollback_waits_while_the_node_of_the_unready_copy_is_silent(silence_ms: int | None, waits: bool) -> None:
    cluster = Cluster(strategy=SURGE | {"auto_rollback": True})
    cluster.release("bad")
    cluster.settle(seconds=5)
    overdue_ms = cluster.now_ms + 1_000 * (DEADLINE_S + 5)
    command, due_ms = rollout_due(cluster.state.store, overdue_ms, silent_ms=lambda node: silence_ms)
    assert (command is None) == waits
    assert command is not None or due_ms is not None


def test_node_that_was_cut_off_gets_a_whole_deadline_to_start_the_new_copy() -> None:
    cluster, postponed = Cluster(strategy=SURGE | {"auto_rollback": True}), dict[int, int]()
    cluster.release("bad")
    cluster.settle(seconds=5)
    overdue_ms = cluster.now_ms + 1_000 * (DEADLINE_S + 5)

    def rolls_back(after_s: int, silence_ms: int) -> bool:
        now_ms = overdue_ms + 1_000 * after_s
        return rollout_due(cluster.state.store, now_ms, None, lambda node: silence_ms, postponed)[0] is not None

    assert not rolls_back(0, silence_ms=600_000)
    assert not rolls_back(1, silence_ms=100)
    assert rolls_back(DEADLINE_S + 1, silence_ms=100)


def test_time_before_a_drain_does_not_count_towards_a_rollback() -> None:
    cluster = Cluster(nodes=1, replicas=1, strategy=ROLLS_BACK)
    cluster.release("bad")
    cluster.cordon("a1", "draining")
    cluster.evaluate()
    cluster.nodes_act()
    cluster.cordon("a1", "ready")
    cluster.now_ms += 1_000
    cluster.nodes_act()  # the rollout takes no step while the copy is down
    cluster.settle(seconds=DEADLINE_S - 5)
    assert not cluster.was_rolled_back()
    cluster.settle(seconds=10)
    assert cluster.was_rolled_back()


def test_bad_release_is_rolled_back_although_one_of_its_copies_is_preempted_now_and_then() -> None:
    strategy = {"rollingUpdate": {"maxUnavailable": 2, "maxSurge": 0}, "auto_rollback": True}
    cluster = Cluster(strategy=strategy, affinity=APART, **cpu("1000m"))
    cluster.submit(cluster.file("bad"))
    cluster.settle(seconds=3)
    urgent = {
        "command": ["/bin/a"],
        "priority": 5,
        "nodeSelector": {"skerry/node": cluster.formatted("default/web.0").node},
    }
    for number in range(3):
        cluster.submit(resolve_object({"name": f"urgent{number}", **urgent, **cpu("3500m")}))
        cluster.settle(seconds=3)
        cluster.stop(f"urgent{number}")
        cluster.settle(seconds=11)
    assert cluster.was_rolled_back()


def test_time_on_a_node_that_is_then_lost_does_not_count_towards_a_rollback() -> None:
    cluster = Cluster(strategy=SURGE | {"auto_rollback": True})
    cluster.release("bad")
    cluster.lose(job_detail(cluster.state, WEB).allocations[-1].node)
    cluster.nodes_act()
    cluster.settle(seconds=DEADLINE_S - 5)
    assert not cluster.was_rolled_back()
    cluster.settle(seconds=10)
    assert cluster.was_rolled_back()
