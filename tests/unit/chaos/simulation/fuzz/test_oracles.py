"""Each fuzzer oracle reports real problems and accepts correct states."""

from __future__ import annotations

import msgspec
import pytest

from chaos.faults.steps import Step
from chaos.simulation.fuzz.oracles import convergence
from chaos.simulation.fuzz.oracles.affinity import ANYWHERE, REQUIRED, AffinityModel, check_affinity
from chaos.simulation.fuzz.oracles.catalogs import CatalogOracle
from chaos.simulation.fuzz.oracles.clocks import check_cluster_time
from chaos.simulation.fuzz.oracles.holds import check_placeholders
from chaos.simulation.fuzz.oracles.placement import check_placement
from chaos.simulation.fuzz.workloads.generator import EXCLUSIVE_LABELS, Call
from chaos.simulation.fuzz.workloads.job_fields import LABELS
from chaos.simulation.fuzz.workloads.watch import EventRange, check_watch
from chaos.simulation.profile import SPECIAL_TAINT, NodeProfile
from chaos.trace.events import trace_of
from scheduler.model import commands
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, Service
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import (
    OUT_OF_SERVICE,
    ContainerStatus,
    CronSchedule,
    Exit,
    Gpus,
    PlacementRules,
    Taint,
    TaintEffect,
    Toleration,
    UpdatePolicy,
)
from scheduler.state.capacity.holds import BookedNode, Hold, HoldKind, Holds, Reservation
from scheduler.state.capacity.placeholders import Placeholder
from scheduler.state.capacity.precedence import Precedence
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job
from tests.support.traces.builder import TraceBuilder


class View(msgspec.Struct):
    name: str
    leader: str | None = "n1"
    term: int = 2
    applied_index: int = 9
    digest: str = "d"
    state: object = None
    sessions: tuple[str, ...] = ()


def test_replicas_must_agree_on_the_leader():
    assert convergence.check_leader([View("n1"), View("n2")], 2) == ""
    assert "only 1" in convergence.check_leader([View("n1")], 2)
    assert "nobody" not in convergence.check_leader([View("n1"), View("n2", term=3)], 2)
    assert convergence.check_leader([View("n1"), View("n2", term=3)], 2)
    assert convergence.check_leader([View("n2"), View("n3")], 2), "n1 leads and is not among those that run"
    assert convergence.check_leader([View("n2"), View("n3")], 2, ["n1"]) == "", "but it may lead them"
    assert convergence.check_leader([View("n1", leader=None), View("n2", leader=None)], 2)


def test_states_at_the_same_index_are_the_same():
    assert convergence.check_replicas_equal([View("n1"), View("n2")]) == ""
    assert "applied" in convergence.check_replicas_equal([View("n1"), View("n2", applied_index=8)])
    assert "digests differ" in convergence.check_replicas_equal([View("n1"), View("n2", digest="e")])


def test_every_node_has_a_session_and_is_registered():
    world = SchedulerWorld("a1", "a2")
    views = [View("n1", state=world.state, sessions=("a1",)), View("n2", state=world.state, sessions=("a2",))]
    assert convergence.check_sessions(views, ["a1", "a2"]) == ""
    assert convergence.check_sessions(views[:1], ["a1", "a2"]) == "no session for a2"
    assert convergence.check_sessions([View("n1", state=world.state, sessions=("a3",))], ["a3"]) == "no session for a3"


def test_missing_acknowledged_job_is_reported():
    world = SchedulerWorld("a1")
    result = world.submit(job("web"), request="web.1")
    files = {"web": {"kind": "service"}, "db": {"kind": "service"}, "once": {"kind": "batch"}}
    assert convergence.check_acknowledged_writes(world.state, {"web.1": ("web", "submit", result.index)}, files) == ""
    assert "there is no job db" in convergence.check_acknowledged_writes(
        world.state, {"db.1": ("db", "submit", 3)}, files
    )
    assert "does not reflect it" in convergence.check_acknowledged_writes(
        world.state, {"web.2": ("web", "submit", result.index + 5)}, files
    )


def test_service_that_is_not_always_restarted_may_be_garbage_collected():
    acknowledged = {"web.1": ("web", "submit", 3)}
    for policy, is_lost in (("Never", False), ("OnFailure", False), ("Always", True)):
        files = {"web": {"kind": "service", "restartPolicy": policy}}
        assert bool(convergence.check_acknowledged_writes(SchedulerWorld("a1").state, acknowledged, files)) == is_lost


def test_rollout_that_waits_for_nothing_must_end():
    world = SchedulerWorld("a1")
    rules, update = PlacementRules(labels=tuple(LABELS.items())), UpdatePolicy(unavailable_max=1)
    world.submit(job(rules=rules, update=update))
    world.schedule()
    world.runs("default/web.0")
    assert convergence.check_rollouts_end(world.state) == ""
    world.submit(job(rules=rules, update=update, env={"V": "2"}))
    world.ends("default/web.0", STOPPED)
    assert convergence.check_rollouts_end(world.state) == "", "its replacement is pending"
    world.schedule()
    world.runs("default/web.0")
    assert convergence.check_rollouts_end(world.state) == "the rollout of default/web has not ended"


@pytest.mark.parametrize(
    ("policy", "code", "may_wait"), [("Never", 1, True), ("Never", 0, False), ("Always", 1, False)]
)
def test_rollout_may_wait_for_a_failed_container_that_is_never_restarted(policy, code, may_wait):
    world = SchedulerWorld("a1")
    common = {"rules": PlacementRules(labels=tuple(LABELS.items())), "update": UpdatePolicy(unavailable_max=1)}
    world.submit(job(restart_policy=policy, **common))
    world.schedule()
    world.runs("default/web.0")
    world.submit(job(restart_policy=policy, env={"V": "2"}, **common))
    world.ends("default/web.0", STOPPED)
    world.schedule()
    world.report("default/web.0", "running", ready=False)
    store = world.state.store
    row = store.find("default/web.0", world.formatted("default/web.0").epoch)
    ended = Exit(code, None, "exited", True)
    store.attempts.containers[row] = (ContainerStatus("other", "exited", False, 0, 0, 0, 0, ended),)
    assert (convergence.check_rollouts_end(world.state) == "") == may_wait


def test_required_node_affinity_and_real_time_exclude_nodes():
    in_zone = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["x"]}]}
    by_name = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a2"]}]}
    files = {
        "default/web": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [in_zone, by_name]}}}},
        "default/audio": {"realtime": {}},
    }
    model = AffinityModel(files, {"a1": {"zone": "x", "skerry/cpu-policy": "static"}, "a2": {}, "a3": {"zone": "y"}})
    assert [node for node in model.nodes if model.violation("default/web", node, [])] == ["a3"]
    assert [node for node in model.nodes if model.violation("default/audio", node, [])] == ["a1"]


def test_finished_or_stopped_job_may_be_garbage_collected():
    world = SchedulerWorld("a1")
    files = {"once": {"kind": "batch"}, "nightly": {"kind": "batch", "schedule": "@daily"}}
    assert convergence.check_acknowledged_writes(world.state, {"once.1": ("once", "submit", 3)}, files) == ""
    assert convergence.check_acknowledged_writes(world.state, {"stopped.2": ("stopped", "stop", 3)}, files) == ""
    assert "no job nightly" in convergence.check_acknowledged_writes(
        world.state, {"nightly.1": ("nightly", "submit", 3)}, files
    )


def test_pending_allocation_that_fits_is_reported():
    world = SchedulerWorld("a1", cpu=250)
    world.submit(job("web", replicas=3))
    assert "fits on" in check_placement(world.state, ["a1"], world.now_ms)
    assert check_placement(world.state, [], world.now_ms) == "", "nobody can reach it"
    world.schedule()
    assert check_placement(world.state, ["a1"], world.now_ms) == "", "two fit, the third is explained"


def test_preemptible_capacity_counts_unless_a_budget_protects_it():
    for kept, found in ((0, "fits on"), (1, "")):
        world = SchedulerWorld("a1", cpu=100)
        world.submit(job("low", priority=-1, available_min=kept))
        world.schedule()
        world.submit(job("equal", priority=-1))
        assert check_placement(world.state, ["a1"], world.now_ms) == ""
        world.submit(job("high", priority=5))
        assert found in check_placement(world.state, ["a1"], world.now_ms)
        assert bool(check_placement(world.state, ["a1"], world.now_ms)) == bool(found)


def test_gpu_request_may_be_pending_while_gpus_are_in_use():
    world = SchedulerWorld()
    world.register("a1", gpus=Gpus(1, "x"))
    for name, asks, found in (("half", 500, True), ("whole", 1000, False), ("rest", 500, True), ("late", 500, False)):
        world.submit(job(name, gpu_thousandths=asks))
        assert bool(check_placement(world.state, ["a1"], world.now_ms)) == found, name
        world.schedule()


def test_cordons_selectors_and_taints_justify_pending_allocations():
    world = SchedulerWorld("a1")
    world.cordon("a1")
    world.submit(job("web"))
    assert check_placement(world.state, ["a1"], world.now_ms) == ""
    world.cordon("a1", "ready")
    assert check_placement(world.state, ["a1"], world.now_ms)
    elsewhere = SchedulerWorld("a1")
    elsewhere.submit(job("web", node_selector=(("zone", "moon"),), tolerations=(Toleration("x", "Exists"),)))
    assert check_placement(elsewhere.state, ["a1"], elsewhere.now_ms) == ""


def running(world):
    world.submit(job("web"))
    world.schedule()
    (key,) = convergence.attempts_on(world.state, "a1")
    return key


def test_process_without_an_attempt_is_reported():
    world = SchedulerWorld("a1")
    key = running(world)
    assert convergence.check_processes(world.state, {"a1": {key}}) == ""
    assert "no such attempt" in convergence.check_processes(world.state, {"a1": {key, ("default/web.0", key[1] + 1)}})
    assert "no such attempt" in convergence.check_processes(world.state, {"a2": {key}})


class Program(msgspec.Struct):
    command: tuple[str, ...] = ("/bin/sleep", "60")
    env: dict[str, str] = {}


def test_state_must_have_the_address_that_a_process_runs_with():
    world = SchedulerWorld("a1", network=ClusterNetwork())
    processes = {"a1": {running(world): Program(env={"SKERRY_IP": "10.192.0.2"})}}
    world.runs("default/web.0")
    assert "the state has ''" in convergence.check_addresses(world.state, processes)
    world.report("default/web.0", "running", address="10.192.0.2")
    assert convergence.check_addresses(world.state, processes) == ""


def test_every_catalog_must_list_exactly_the_ready_processes():
    world = SchedulerWorld("a1", network=ClusterNetwork())
    key = running(world)
    processes = {"a1": {key: Program(env={"SKERRY_IP": "10.192.0.2"})}}
    world.runs("default/web.0")

    def problem(*addresses, services=(), processes=processes):
        catalog = Catalog()
        endpoints = tuple(Endpoint(*key, address, "a1", "", (), ready=True) for address in addresses)
        catalog.merge(CatalogUpdate(1, 1, services=services, endpoints=endpoints))
        return CatalogOracle().check(world.state, processes, {"a2": catalog})

    assert problem("10.192.0.2") == ""
    assert "the catalog of a2 has no ready endpoint" in problem()
    assert "10.192.0.3" in problem("10.192.0.3")
    assert "is ready at no address" in problem("10.192.0.2", processes={})
    service = Service("default", "web", "242.64.0.1", (), ("default/web",))
    assert "still has the service" in problem("10.192.0.2", services=(service,))


def test_catalog_may_lag_behind_a_periodic_job_but_not_keep_an_entry():
    world, oracle = SchedulerWorld("a1", network=ClusterNetwork()), CatalogOracle()

    def problem(stale_epoch):
        catalog = Catalog()
        endpoint = Endpoint("default/clock.0", stale_epoch, "10.192.0.2", "a1", "", (), ready=True)
        catalog.merge(CatalogUpdate(1, 1, endpoints=(endpoint,)))
        return oracle.check(world.state, {}, {"a2": catalog})

    assert [bool(problem(epoch)) for epoch in (5, 5, 6)] == [True, True, False]


def test_processes_must_match_the_last_job_file():
    world = SchedulerWorld("a1")
    key = running(world)
    file = {"command": ["/bin/sleep", "60"], "replicas": 1}
    assert convergence.check_job_specs(world.state, {"a1": {key: Program()}}, {"web": file}) == ""
    assert "unlike its job file" in convergence.check_job_specs(
        world.state, {"a1": {key: Program()}}, {"web": file | {"env": {"V": "2"}}}
    )
    assert "its job file specifies 2" in convergence.check_job_specs(world.state, {}, {"web": file | {"replicas": 2}})
    surplus = {"a1": {key: Program(), ("default/web.1", key[1]): Program()}}
    assert "its job file specifies 1" in convergence.check_job_specs(world.state, surplus, {"web": file})
    assert convergence.check_job_specs(world.state, {"a1": {key: Program()}}, {}) == "", (
        "nobody knows what was asked for last"
    )


def test_missed_periodic_run_is_reported():
    world = SchedulerWorld("a1")
    world.submit(job("clock", kind="batch", cron=CronSchedule("*/3 * * * * *", "UTC", "Forbid")))
    files = {"clock": {"schedule": "*/3 * * * * *"}, "gone": {"schedule": "*/3 * * * * *"}, "web": {}}
    assert convergence.check_periodic_runs(world.state, files, world.now_ms + 4_000) == ""
    assert "every 3000 ms" in convergence.check_periodic_runs(world.state, files, world.now_ms + 6_000)
    world.apply(commands.StartRuns((commands.Run("default/clock", 1, world.now_ms + 3_000),), world.now_ms))
    assert convergence.check_periodic_runs(world.state, files, world.now_ms + 6_000) == ""


def test_overlapping_run_of_a_stopped_job_is_reported():
    world = SchedulerWorld("a1")
    world.submit(job("clock", kind="batch", cron=CronSchedule("* * * * * *", "UTC", "Allow")))
    for due_ms in (world.now_ms + 1_000, world.now_ms + 2_000):
        world.apply(commands.StartRuns((commands.Run("default/clock", 1, due_ms),), due_ms))
    assert convergence.check_periodic_runs(world.state, {}, world.now_ms) == ""
    world.state.store.jobs.by_id["default/clock"].stopped = True
    assert "clock-run-2 is active" in convergence.check_periodic_runs(world.state, {}, world.now_ms)


def test_placement_that_never_starts_is_reported():
    world = SchedulerWorld("a1")
    running(world)
    assert "still placed" in convergence.check_no_transient_attempts(world.state, ["a1"])
    assert convergence.check_no_transient_attempts(world.state, ["a2"]) == ""


def test_a_service_that_could_move_is_not_left_on_a_drained_node():
    world = SchedulerWorld("a1")
    running(world)
    world.submit(job("once", kind="batch"))
    world.submit(job("held", available_min=1))
    world.schedule()
    assert convergence.check_drains(world.state) == ""
    world.cordon("a1", "draining")
    assert convergence.check_drains(world.state) == "default/web.0 is still on a1, which is drained"
    world.stop("web")
    world.ends("default/web.0")
    assert convergence.check_drains(world.state) == ""


def test_live_drain_must_end():
    world = SchedulerWorld("a1")
    world.apply(commands.SetNodeState("a1", "draining", world.now_ms, live=True))
    assert convergence.check_drains(world.state) == "the live drain of a1 has not ended"


def test_service_with_an_allocation_on_a_lost_node_may_stay_on_a_drained_node():
    world = SchedulerWorld("a1", "a2")
    world.submit(job("web", replicas=2, available_min=1))
    world.schedule()
    held = {node: convergence.attempts_on(world.state, node) for node in ("a1", "a2")}
    assert all(len(attempts) == 1 for attempts in held.values())
    for attempts in held.values():
        world.runs(next(iter(attempts))[0])
    world.cordon("a1", "draining")
    assert convergence.check_drains(world.state).endswith("is still on a1, which is drained")
    world.lose("a2")
    assert convergence.check_drains(world.state) == ""


def test_allocated_resources_equal_the_sum_of_live_attempts():
    world = SchedulerWorld("a1")
    running(world)
    assert convergence.check_accounting(world.state) == ""
    world.submit(job(cpu_millicores=50))
    assert convergence.check_accounting(world.state) == "", "what runs still has what it was placed with"
    slot = world.state.store.nodes.slot_of["a1"]
    world.state.store.nodes.table.columns["used_cpu"][slot] = 900
    assert "900 cpu_millicores allocated" in convergence.check_accounting(world.state)


def test_anti_affine_services_must_not_share_a_node():
    files = {name: {"labels": EXCLUSIVE_LABELS} for name in ("r1", "r2")} | {"web": {}}
    r1, r2, web = (("default/r1.0", 3), ("default/r2.0", 4), ("default/web.0", 5))
    assert convergence.check_anti_affinity({"a1": [r1, web], "a2": [r2]}, files) == ""
    assert "default/r1.0 and default/r2.0 run on a1" in convergence.check_anti_affinity({"a1": [r1, r2]}, files)


@pytest.mark.parametrize(
    ("file", "wrong"),
    [
        ({}, "has the taints"),
        ({"tolerations": [{"key": "leave", "operator": "Exists"}]}, "has the taints"),
        ({"tolerations": [{"key": "special", "value": "yes"}]}, ""),
        ({"tolerations": [{"operator": "Exists"}], "nodeSelector": {"zone": "west"}}, "whose labels are"),
        ({"tolerations": [{"operator": "Exists"}], "pool": "batch"}, "is in pool default"),
        ({"tolerations": [{"operator": "Exists"}], "nodeSelector": {"skerry/node": "a1"}, "pool": "all"}, ""),
    ],
)
def test_processes_must_satisfy_their_node_constraints(file, wrong):
    nodes = {"a1": NodeProfile(4_000, 1 << 30, {"zone": "east"}, (SPECIAL_TAINT,))}
    found = convergence.check_node_constraints({"a1": [("default/web.0", 3)]}, {"web": file}, nodes)
    assert wrong in found
    assert bool(found) == bool(wrong)


def check_after_scheduling(world):
    world.schedule()
    return check_placement(world.state, ["a1"], world.now_ms)


def test_restart_hold_justifies_a_pending_allocation_only_until_the_restart(monkeypatch):
    world = SchedulerWorld("a1", cpu=200)
    world.submit(job("db"))
    world.schedule()
    world.runs("default/db.0")
    world.ends("default/db.0")
    world.submit(job("web", replicas=2))
    assert check_after_scheduling(world) == ""
    assert len(world.state.store.jobs.get("default/web").pending) == 1

    world = SchedulerWorld("a1", cpu=200)
    world.submit(job("db"))
    world.schedule()
    store = world.state.store
    # The bug: a placed allocation keeps its placeholder.
    store.placeholders.put(Placeholder(0, store.jobs.get("default/db").number, 0, {"cpu": 100}, 0, 1, 1, world.now_ms))
    assert "default/db.0 keeps" in check_placeholders(store)
    world.submit(job("web"))
    assert "default/web is pending" in check_after_scheduling(world)


@pytest.mark.parametrize(("versions_behind", "is_reported"), [(0, False), (1, True)])
def test_outdated_reservation_does_not_excuse_itself(monkeypatch, versions_behind, is_reported):
    monkeypatch.setattr(Holds, "_is_current", lambda *_: True)  # the bug: an update does not end a reservation
    world = SchedulerWorld("a1", cpu=200)
    world.submit(job("running"))
    world.schedule()
    world.submit(job("large", cpu_millicores=200))
    world.submit(job("web"))
    store = world.state.store
    large, slot = store.jobs.get("default/large"), store.nodes.slot_of["a1"]
    hold = Hold(HoldKind.RESERVATION, slot, 0, large.version - versions_behind, store.nodes.entries[slot].generation)
    store.holds.reserve(Reservation(large, (hold,)))
    assert bool(check_after_scheduling(world)) == is_reported
    assert len(store.jobs.get("default/web").pending) == 1


@pytest.mark.parametrize(("priority", "is_reported"), [(0, False), (1, True)])
def test_booking_of_a_lower_priority_does_not_excuse_itself(monkeypatch, priority, is_reported):
    monkeypatch.setattr(Precedence, "outranking", lambda *_: lambda number: True)  # the bug: bookings bind every job
    world = SchedulerWorld("a1", cpu=200)
    world.submit(job("running"))
    world.schedule()
    world.submit(job("large", cpu_millicores=200))
    world.submit(job("web", priority=priority))
    store = world.state.store
    store.holds.book(store.jobs.get("default/large"), [BookedNode(store.nodes.slot_of["a1"], world.now_ms, 1)])
    assert bool(check_placement(world.state, ["a1"], world.now_ms)) == is_reported


def test_quota_justifies_a_pending_gang():
    world = SchedulerWorld("a1", "a2")
    world.submit(job("gang", replicas=2, gang=True))
    assert "default/gang is pending" in check_placement(world.state, ["a1", "a2"], world.now_ms)
    world.apply(commands.SetNamespace("default", {"allocations": 1}, (), 0, world.now_ms))
    assert check_placement(world.state, ["a1", "a2"], world.now_ms) == ""


def test_port_conflicts_justify_pending_allocations():
    world = SchedulerWorld("a1")
    world.submit(job("web", ports=(8080,)))
    world.schedule()
    world.submit(job("other", ports=(8080,)))
    assert check_placement(world.state, ["a1"], world.now_ms) == ""
    world.submit(job("third", ports=(8081,)))
    assert "default/third is pending" in check_placement(world.state, ["a1"], world.now_ms)


def test_node_record_must_match_agent_and_operator_requests():
    world = SchedulerWorld("a1")
    assert convergence.check_node_records(world.state, {"a1": 4000}, {}) == ""
    assert "its agent has 2000" in convergence.check_node_records(world.state, {"a1": 2000}, {})
    assert "not registered" in convergence.check_node_records(world.state, {"a2": 2000}, {})
    calls = {
        kind: Call(0, kind, "a1", "op", "n1") for kind in ("cordon", "drain", "uncordon", "label", "taint", "untaint")
    }
    world.cordon("a1")
    assert convergence.check_node_records(world.state, {"a1": 4000}, {"a1": [calls["drain"], calls["cordon"]]}) == ""
    assert "was uncordon" in convergence.check_node_records(
        world.state, {"a1": 4000}, {"a1": [calls["cordon"], calls["uncordon"]]}
    )
    assert "lost the label" in convergence.check_node_records(world.state, {"a1": 4000}, {"a1": [calls["label"]]})
    assert "was taint" in convergence.check_node_records(
        world.state, {"a1": 4000}, {"a1": [calls["untaint"], calls["taint"]]}
    )
    assert convergence.check_node_records(world.state, {"a1": 4000}, {"a1": [calls["taint"], calls["untaint"]]}) == ""


def test_closed_session_must_not_wait_for_a_lock():
    world = SchedulerWorld("a1")
    first, second = (world.apply(commands.OpenSession(9_000, "me", world.now_ms)).session for _ in range(2))
    for session in (first, second):
        world.apply(commands.Once(session, 1, commands.AcquireLock("db", True, world.now_ms)))
    assert convergence.check_locks(world.state) == ""
    world.state.store.clients.forget(second)
    assert f"awaited by the closed session {second}" in convergence.check_locks(world.state)


def test_allocations_must_leave_an_out_of_service_node():
    world = SchedulerWorld("a1", "a2")
    world.submit(job("keeps"))
    world.schedule()
    node = next(node for node in ("a1", "a2") if convergence.attempts_on(world.state, node))
    world.lose(node)
    assert convergence.check_out_of_service(world.state) == "", "nobody said that it never comes back"
    off = Taint(OUT_OF_SERVICE, "", TaintEffect.NO_EXECUTE)
    world.apply(commands.SetNodeTaints(node, (off,), (), world.now_ms))
    assert convergence.check_out_of_service(world.state) == "", "it waits for its turn"
    world.state.store.jobs.get("default/keeps").pending.clear()
    assert (
        convergence.check_out_of_service(world.state)
        == f"default/keeps.0 was not moved off {node}, which is out of service"
    )


@pytest.mark.parametrize(("policy", "is_replaced"), [("stop", True), ("replace", True), ("keep", False)])
def test_allocations_on_a_lost_node_must_be_requeued(policy, is_replaced):
    world = SchedulerWorld("a1")
    world.submit(job(on_disconnect=policy))
    world.schedule()
    world.lose("a1")
    assert convergence.check_lost_nodes(world.state) == ""
    world.state.store.jobs.get("default/web").pending.clear()
    problem = "default/web.0 is not being replaced, although a1 is lost"
    assert convergence.check_lost_nodes(world.state) == (problem if is_replaced else "")


@pytest.mark.parametrize(
    ("error_s", "wrong_clocks", "fails"), [(60, 1, False), (600, 1, True), (-600, 0, True), (600, 2, False)]
)
def test_one_wrong_clock_must_not_change_commit_timestamps(error_s, wrong_clocks, fails):
    now_s = 1_000_000
    fields = {"index": 7, "timestamp_us": (now_s + error_s) * 10**6}
    trace = trace_of({("n1", "1"): [(0, now_s * 10**9, 0, 0, "job", fields)]})
    failures = check_cluster_time(
        trace, [Step("0s", fault="clock-offset", target="leader", offset="1s")] * wrong_clocks
    )
    assert [failure.checker for failure in failures] == ["cluster-time"] * fails


def test_affinity_rules_justify_only_the_right_pending_allocations():
    web = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"skerry/job": "web"}}}
    near, apart = ({"affinity": {kind: {REQUIRED: [web]}}} for kind in ("podAffinity", "podAntiAffinity"))
    even = {"topologySpreadConstraints": [{**web, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]}
    zones = {"a1": "east", "a2": "east", "a3": "west"}
    labels = {node: {"zone": zone, "skerry/node": node, "skerry/pool": "default"} for node, zone in zones.items()}
    picky = even | {"nodeSelector": {"skerry/node": "a1"}}
    files = {
        "default/web": even,
        "default/picky": picky,
        "default/near": near,
        "default/apart": apart,
        "team/near": near,
    }
    company = AffinityModel(files, labels)
    there = [("default/web", "a1")]

    def admitted(job, there):
        return [node for node in labels if not company.violation(job, node, there)]

    assert admitted("default/web", there) == ["a3"]
    assert "a1" in admitted("default/picky", [*there, *there, ("default/web", "a3")]), "only where it may go counts"
    assert admitted("default/near", there) == ["a1", "a2"]
    assert admitted("default/near", []) == []
    assert admitted("team/near", there) == [], "it means its own namespace"
    assert admitted("default/apart", there) == ["a3"]
    assert admitted("default/web", [("default/apart", "a3")]) == ["a1", "a2"], "both ways"


def test_a_placement_against_a_rule_is_found_in_the_trace(tmp_path):
    apart = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": "lone"}}}
    files = {"default/lone": {"affinity": {"podAntiAffinity": {REQUIRED: [apart]}}}}
    company = AffinityModel(files, {"a1": {"skerry/node": "a1"}})
    made = TraceBuilder()
    made.start("n1", "00000001")
    for index, do, ordinal in ((3, "bind", 0), (4, "release", 0), (5, "bind", 1), (6, "bind", 2)):
        epoch = 3 if do == "release" else index
        fields = {"allocation": f"default/lone.{ordinal}", "epoch": epoch, "node": "a1", "index": index}
        made.emit("n1", "place", do=do, **fields)
    (failure,) = check_affinity(made.trace(tmp_path), company)
    assert "default/lone.2 was placed on a1 at index 6, though it has anti-affinity to default/lone" in failure.detail


def test_removed_node_is_not_a_topology_domain_until_it_registers_again(tmp_path):
    rule = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    files = {"default/even": {"topologySpreadConstraints": [rule | {"labelSelector": {"matchLabels": {}}}]}}
    company = AffinityModel(files, {name: {"zone": name, "skerry/pool": "default"} for name in ("a1", "a2")})
    made = TraceBuilder()
    made.start("n1", "00000001")
    made.emit("n1", "node", do="removed", node="a2", index=1)
    made.emit("n1", "node", do="register", node="a2", index=4)
    for index in (2, 3, 5):
        made.emit("n1", "place", do="bind", allocation=f"default/even.{index}", epoch=index, node="a1", index=index)
    (failure,) = check_affinity(made.trace(tmp_path), company)
    assert "at index 5" in failure.detail


@pytest.mark.parametrize(
    ("held", "node", "is_allowed"),
    [(held, node, node == "a1") for held in ("held", "shared", "") for node in ("a1", "a2")],
)
def test_spread_is_waived_only_for_a_return_to_the_same_domain(tmp_path, held, node, is_allowed):
    rule = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    files = {"default/even": {"topologySpreadConstraints": [rule | {"labelSelector": {"matchLabels": {}}}]}}
    company = AffinityModel(files, {name: {"zone": name, "skerry/pool": "default"} for name in ("a1", "a2", "a3")})
    made = TraceBuilder()
    made.start("n1", "00000001")
    made.emit("n1", "node", do="removed", node="a3", index=1)
    for index, where in ((2, "a1"), (3, "a2"), (4, "a1")):
        bound = {"epoch": index, "node": where, "index": index}
        made.emit("n1", "place", do="bind", allocation=f"default/even.{index}", **bound)
    made.emit("n1", "node", do="register", node="a3", index=5)
    kept = {held: {"cpu_millicores": 100}} if held else {}
    made.emit("n1", "place", do="release", allocation="default/even.4", epoch=4, node="a1", index=6, **kept)
    made.emit("n1", "place", do="bind", allocation="default/even.4", epoch=7, node=node, index=7)
    assert (not check_affinity(made.trace(tmp_path), company)) == is_allowed


@pytest.mark.parametrize(("update_index", "is_allowed"), [(3, True), (6, False)])
def test_spread_of_a_replacement_is_judged_when_its_place_is_reserved(tmp_path, update_index, is_allowed):
    rule = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    files = {"default/even": {"topologySpreadConstraints": [rule | {"labelSelector": {"matchLabels": {}}}]}}
    company = AffinityModel(files, {name: {"zone": name, "skerry/pool": "default"} for name in ("a1", "a2")})
    made = TraceBuilder()
    made.start("n1", "00000001")
    made.emit("n1", "place", do="bind", allocation="default/even.0", epoch=2, node="a1", index=2)
    made.emit("n1", "roll", job="default/even", replaced=[0], index=update_index)
    made.emit("n1", "place", do="bind", allocation="default/other.0", epoch=5, node="a2", index=5)
    made.emit("n1", "place", do="release", allocation="default/even.0", epoch=2, node="a1", index=7)
    made.emit("n1", "place", do="bind", allocation="default/even.0", epoch=8, node="a2", index=8)
    assert (not check_affinity(made.trace(tmp_path), company)) == is_allowed


def test_place_that_is_reserved_anywhere_raises_the_minimum_of_only_one_domain():
    rule = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    files = {"default/even": {"topologySpreadConstraints": [rule | {"labelSelector": {"matchLabels": {}}}]}}
    company = AffinityModel(files, {name: {"zone": name, "skerry/pool": "default"} for name in ("a1", "a2", "a3")})
    placed, reserved = [("default/even", "a1")], ("default/even", ANYWHERE)
    assert company.violation("default/even", "a1", placed, [reserved])
    assert not company.violation("default/even", "a1", placed, [reserved, reserved])


def test_held_place_in_the_same_domain_may_have_been_released():
    rule = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    files = {"default/even": {"topologySpreadConstraints": [rule | {"labelSelector": {"matchLabels": {}}}]}}
    company = AffinityModel(files, {name: {"zone": name, "skerry/pool": "default"} for name in ("a1", "a2")})
    here, there = ("default/even", "a1"), ("default/even", "a2")
    assert not company.violation("default/even", "a1", [here], [here, there])
    assert company.violation("default/even", "a1", [here], [here])


def test_missed_or_duplicated_watch_event_is_reported(tmp_path):
    made = TraceBuilder()
    made.start("n1", "00000001")
    for index in (2, 3, 5):
        made.emit("n1", "job", do="submit", job=f"default/j{index}", index=index)
    trace = made.trace(tmp_path)
    two, three, five = ((index, "job", "submit", f"default/j{index}") for index in (2, 3, 5))
    assert check_watch(trace, [EventRange(0, 3, [two, three]), EventRange(2, 5, [three, five])]) == [], (
        "there was a gap"
    )
    for told in ([two, five], [two, three, three, five], [three, two, five], [two, three]):
        (failure,) = check_watch(trace, [EventRange(0, 5, told)])
        assert failure.checker == "watch-complete"


def test_usage_of_limits_that_differs_from_a_recount_is_reported() -> None:
    world = SchedulerWorld()
    world.submit(job())
    assert convergence.check_limit_usage(world.state) == ""
    world.state.store.usage.add("default", {"jobs": 1})
    assert "but a recount gives" in convergence.check_limit_usage(world.state)
