"""A node is declared lost, and comes back."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.explain.placement import explain, why_not_placed
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import (
    OUT_OF_SERVICE,
    Exit,
    Gpus,
    LabelSelector,
    PlacementRules,
    SpreadConstraint,
    Taint,
    TaintEffect,
)
from scheduler.planner.planner import Planner
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job
from tests.support.scheduler.state_queries import node_detail, node_summaries, unknown_attempts_on

WEB = "default/web.0"
LEASE = Exit(code=None, signal=15, reason="lease", status_known=True)


def world(*nodes: str, **spec: Any) -> SchedulerWorld:
    """`web` runs, on one of the nodes."""
    made = SchedulerWorld(*(nodes or ("a1", "a2")))
    made.submit(job(**spec))
    made.schedule()
    made.runs(WEB)
    return made


def strict(**spec: Any) -> SchedulerWorld:
    return world(on_disconnect="stop", **spec)


def node_of(made: SchedulerWorld) -> str:
    return str(made.formatted(WEB).node)


def other(node: str) -> str:
    return "a2" if node == "a1" else "a1"


def test_attempts_on_a_lost_node_become_unknown_and_keep_their_capacity() -> None:
    made = world()
    node = node_of(made)
    booked = made.free(node)
    result = made.lose(node)
    assert result.lost == (node,)
    assert made.state_of(WEB) == "unknown"
    assert made.free(node) == booked
    [(kind, fields)] = result.changes
    assert (kind, fields["do"], fields["node"], fields["unknown"]) == ("node", "lost", node, 1)
    shown = node_detail(made.state, node)
    assert shown is not None
    assert shown.state == "lost"
    assert made.lose(node).refused == ((node, "node-lost"),), "once is enough"


def test_a_keep_allocation_is_not_replaced_and_explain_says_why() -> None:
    made = world()
    made.lose(node_of(made))
    assert made.schedule().placed == ()
    said = explain(made.state, "default/web", made.now_ms)
    assert said is not None
    assert "its node is lost; on_disconnect keep" in said.reason
    assert "its node is lost; on_disconnect keep" in why_not_placed(made.state, "default/web", made.now_ms)
    assert made.state.job_state("default/web") == "degraded"


def test_keep_replicas_of_a_service_are_not_replaced_either() -> None:
    made = world(replicas=4)
    made.lose("a1")
    assert made.schedule().placed == ()


def test_a_stop_allocation_is_placed_elsewhere_at_once() -> None:
    made = strict()
    node = node_of(made)
    made.lose(node)
    [(allocation, attempt, _)] = made.schedule().placed
    assert (allocation, attempt) == (WEB, 2)
    assert node_of(made) == other(node)
    assert made.free(node) != made.free(other(node)) or made.free(node)[0] == 3900, "both are booked"
    assert [row.id for row in node_detail(made.state, node).allocations] == [WEB]


def test_nothing_is_placed_on_a_lost_node() -> None:
    made = SchedulerWorld("a1")
    made.lose("a1")
    made.submit(job())
    assert made.schedule().placed == ()
    [refusal] = made.plan(made.at(WEB, "a1")).refused
    assert refusal.code == "node-lost"


def test_stop_allocation_with_restart_never_reruns_only_after_a_job_change() -> None:
    made = strict(kind="batch", restart_policy="Never")
    made.lose(node_of(made))
    assert made.schedule().placed == ()
    made.submit(job(on_disconnect="stop", kind="batch", restart_policy="Never", command=("/bin/other",)))
    assert [placed[:2] for placed in made.schedule().placed] == [(WEB, 2)]


@pytest.mark.parametrize("reboots", [False, True])
def test_attempt_lost_with_its_node_is_not_a_failure(reboots: bool) -> None:
    made = strict(kind="batch", backoff_limit=1)
    node = node_of(made)
    made.lose(node)
    if reboots:
        made.register(node, boot="b2")
    for attempt in (2, 3):
        made.now_ms += 60_000
        assert [placed[:2] for placed in made.schedule().placed] == [(WEB, attempt)]
        made.ends(WEB, BAD)
    assert made.state.job_state("default/web") == "failed"


def test_a_plan_made_while_the_node_was_lost_is_refused_once_it_is_back() -> None:
    made = strict()
    node = node_of(made)
    made.lose(node)
    placement = made.at(WEB, other(node))
    made.register(node)
    [refusal] = made.plan(placement).refused
    assert refusal.code == "not-wanted"


def test_a_returned_nodes_running_attempt_is_adopted() -> None:
    made = world()
    node, epoch = node_of(made), made.formatted(WEB).epoch
    made.lose(node)
    made.register(node)
    assert unknown_attempts_on(made.state, node) == ((WEB, epoch),)
    assert [item.allocation for item in made.state.desired_for(node)[0]] == [WEB]
    made.report(WEB, "running", sequence=1)  # the same sequence as before the loss
    assert made.state_of(WEB) == "running"
    assert unknown_attempts_on(made.state, node) == ()
    assert made.formatted(WEB).epoch == epoch


def test_fenced_attempt_of_a_returned_node_is_placed_again() -> None:
    made = strict()
    node = node_of(made)
    made.lose(node)
    made.register(node)
    made.report(WEB, "exited", LEASE, sequence=2)
    assert made.state_of(WEB) == "stopped"
    made.now_ms += 60_000
    assert [placed[:2] for placed in made.schedule().placed] == [(WEB, 2)]


def test_replaced_attempt_is_stopped_and_releases_capacity_only_after_its_node_returns() -> None:
    made = strict()
    node, epoch = node_of(made), made.formatted(WEB).epoch
    made.lose(node)
    made.schedule()
    made.register(node)
    assignments, stops = made.state.desired_for(node)
    assert assignments == ()
    assert [(stop.allocation, stop.epoch) for stop in stops] == [(WEB, epoch)]
    made.report(WEB, "running", node=node, epoch=epoch, sequence=1)
    assert made.free(node)[0] == 3900
    made.report(WEB, "exited", LEASE, node=node, epoch=epoch, sequence=2)
    assert made.free(node)[0] == 4000
    assert node_of(made) == other(node)


def test_reports_from_a_lost_node_are_refused_until_it_registers() -> None:
    made = world()
    made.lose(node_of(made))
    assert made.report(WEB, "exited", OK).code == "node-lost"
    assert made.state_of(WEB) == "unknown"


def test_a_loss_decided_before_a_new_registration_is_refused() -> None:
    made = world()
    node = node_of(made)
    entry = made.state.registration(node)
    assert entry is not None
    stale = commands.Loss(node, entry.incarnation, entry.registered_index, 1)
    made.register(node, cpu=8000)
    result = made.apply(commands.NodesLost((stale,), "n1", made.now_ms))
    assert result.refused == ((node, "node-changed"),)
    assert made.state_of(WEB) == "running"


def test_stopping_a_job_reaches_its_unknown_attempts_when_their_node_returns() -> None:
    made = world()
    node, epoch = node_of(made), made.formatted(WEB).epoch
    made.lose(node)
    made.stop()
    assert made.state.job_state("default/web") == "stopping"
    made.register(node)
    assert [(stop.allocation, stop.epoch) for stop in made.state.desired_for(node)[1]] == [(WEB, epoch)]
    made.report(WEB, "running", sequence=1)
    assert made.state_of(WEB) == "stopping", "an ordered stop is not forgotten over the loss"
    made.ends(WEB)
    assert made.state.job_state("default/web") == "stopped"


def test_stop_is_sent_at_once_to_a_returned_node_that_has_not_reported() -> None:
    made = world()
    node = node_of(made)
    made.lose(node)
    made.register(node)
    done = made.stop()
    assert made.state.changed_nodes(done.index - 1) == [node]
    assert [stop.allocation for stop in made.state.desired_for(node)[1]] == [WEB]


def test_attempt_started_with_keep_is_not_replaced_after_the_job_switches_to_stop() -> None:
    made = world()
    made.submit(job(on_disconnect="stop"))  # the running attempt still has `on_disconnect: keep`
    made.lose(node_of(made))
    assert made.schedule().placed == ()


def test_scale_down_keeps_an_unknown_attempt_until_it_exits() -> None:
    made = strict(replicas=2)
    surplus = "default/web.1"
    made.runs(surplus)
    node, epoch = str(made.formatted(surplus).node), made.formatted(surplus).epoch
    made.lose(node)
    made.submit(job(on_disconnect="stop", replicas=1))
    assert [placed[0] for placed in made.schedule().placed] == ([WEB] if node_of(made) == node else [])
    made.register(node)
    assert (surplus, epoch) in [(stop.allocation, stop.epoch) for stop in made.state.desired_for(node)[1]]
    made.report(surplus, "exited", LEASE, node=node, epoch=epoch)
    assert made.state.allocation(surplus) is None


def test_repeatedly_lost_allocation_keeps_capacity_on_every_node() -> None:
    made = SchedulerWorld("a1", "a2", "a3", "a4", "a5", "a6", "a7", "a8")
    made.submit(job(on_disconnect="stop"))
    for _ in range(7):
        made.schedule()
        made.lose(node_of(made))
    assert sum(made.free(f"a{n}")[0] for n in range(1, 9)) == 8 * 4000 - 7 * 100
    assert made.schedule().placed[0][1] == 8


# --- reuse of a node ID ---------------------------------------------------------------------------


def test_registration_from_another_data_directory_is_refused_until_the_node_is_lost() -> None:
    made = SchedulerWorld()
    made.register("a1", installation="first")
    refused = made.register("a1", incarnation="i2", installation="second")
    assert refused.code == "node-in-use"
    made.lose("a1")
    assert made.register("a1", incarnation="i2", installation="second").outcome == "replaced"


def test_new_boot_id_is_refused_while_stop_workloads_of_the_previous_boot_may_run() -> None:
    made = strict()
    node = node_of(made)
    assert made.register(node, boot="b2").code == "node-in-use"
    made.lose(node)
    made.schedule()
    assert made.register(node, boot="b2").outcome == "rebooted"
    assert made.free(node)[0] == 4000


def test_new_boot_id_is_admitted_at_once_if_no_workload_needs_a_lease() -> None:
    made = world()
    assert made.register(node_of(made), boot="b2").outcome == "rebooted"


def test_new_sandboxer_gets_no_work_until_the_previous_lease_expires() -> None:
    made = world("a1", on_disconnect="stop")
    made.register("a1", incarnation="i2")
    made.submit(job("more"))
    assert make_plan(made.state, made.now_ms).placements == ()
    [refusal] = made.plan(made.at("default/more.0", "a1")).refused
    assert refusal.code == "node-not-settled"
    entry = made.state.registration("a1")
    assert entry is not None
    made.apply(commands.NodeSettled("a1", entry.registered_index, made.now_ms))
    assert [placed[0] for placed in made.schedule().placed] == ["default/more.0"]


def test_a_new_sandboxer_of_a_node_that_was_lost_meanwhile_gets_work_at_once() -> None:
    made = strict()
    node = node_of(made)
    made.register(node, incarnation="i2")  # it would have to wait for the first lease to expire
    made.lose(node)
    made.register(node, incarnation="i3")
    made.submit(job("more", node_selector=(("skerry/node", node),)))
    assert "default/more.0" in [placed[0] for placed in made.schedule().placed]


def test_new_sandboxer_gets_work_at_once_if_no_workload_needs_a_lease() -> None:
    made = world("a1")
    made.register("a1", incarnation="i2")
    made.submit(job("more"))
    assert [placed[0] for placed in made.schedule().placed] == ["default/more.0"]


def test_a_cordoned_node_that_was_lost_comes_back_cordoned() -> None:
    made = world()
    node = node_of(made)
    made.cordon(node)
    made.lose(node)
    made.register(node)
    assert node_detail(made.state, node).state == "cordoned"


@pytest.mark.parametrize("spec", [{}, {"on_disconnect": "stop"}])
def test_a_loss_survives_a_snapshot(spec: dict[str, str]) -> None:
    made = world(**spec)
    made.lose(node_of(made))
    made.schedule()
    frozen = made.state.freeze()
    copy = FSM()
    copy.restore(frozen.index, frozen.term, list(frozen.chunks()))
    assert copy.digest() == made.state.digest()
    for node in ("a1", "a2"):
        assert copy.desired_for(node) == made.state.desired_for(node)
        assert node_detail(copy, node) == node_detail(made.state, node)


def test_stopped_job_does_not_wait_for_fenced_attempts() -> None:
    made = strict()
    made.lose(node_of(made))
    made.stop()
    assert made.state.job_state("default/web") == "stopped"
    said = explain(made.state, "default/web", made.now_ms)
    assert said is not None
    assert said.reason == "the job was stopped"


def test_stopped_job_waits_for_unfenced_attempts_until_the_node_is_out_of_service() -> None:
    made = world()
    node = node_of(made)
    made.stop()
    made.lose(node)
    assert made.state.job_state("default/web") == "stopping"
    made.apply(commands.SetNodeTaints(node, (Taint(OUT_OF_SERVICE, "", TaintEffect.NO_EXECUTE),), (), made.now_ms))
    assert made.state.job_state("default/web") == "stopped"


def remove(made: SchedulerWorld, node: str) -> Any:
    return made.apply(commands.RemoveNode(node, made.now_ms))


def test_only_a_lost_node_can_be_removed() -> None:
    made = world()
    assert remove(made, "a1").code == "node-not-lost"
    assert remove(made, "a9").code == "no-such-node"
    assert made.state_of(WEB) == "running"


def test_removed_node_disappears_and_its_allocations_are_placed_elsewhere() -> None:
    made = world()
    node = node_of(made)
    made.lose(node)
    assert remove(made, node).outcome == "removed"
    assert (made.state.registration(node), node_detail(made.state, node)) == (None, None)
    assert [shown.id for shown in node_summaries(made.state)] == [other(node)]
    made.now_ms += 60_000  # the attempt was lost, so the next one has a backoff
    [(allocation, attempt, _)] = made.schedule().placed
    assert (allocation, attempt, node_of(made)) == (WEB, 2, other(node))
    said = explain(made.state, "default/web", made.now_ms)
    assert said is not None
    assert said.counts["nodes"] == 1
    assert [candidate.node for candidate in said.nodes] == [other(node)]
    again = FSM()
    again.restore(made.state.index, 1, made.state.freeze().chunks())
    assert [shown.id for shown in node_summaries(again)] == [other(node)]
    assert remove(made, node).code == "no-such-node"


def test_removed_node_returns_as_a_new_node_and_stops_its_old_workloads() -> None:
    made = world()
    node, epoch = node_of(made), made.formatted(WEB).epoch
    made.lose(node)
    remove(made, node)
    made.schedule()
    assert made.register(node).outcome == "registered"
    status = commands.AllocationStatus(WEB, epoch, 9, "running", 7, "cg", None)
    result = made.apply(commands.ReportStatus(node, "i1", (status,), made.now_ms))
    assert result.unknown == ((WEB, epoch),)
    made.apply(commands.StopUnknown(node, result.unknown, made.now_ms))
    _, stops = made.state.desired_for(node)
    assert [(stop.allocation, stop.epoch) for stop in stops] == [(WEB, epoch)]


def test_removed_node_does_not_block_topology_spread() -> None:
    """A domain in which nothing runs keeps all others from getting more than `maxSkew`."""
    even = SpreadConstraint("skerry/node", label_selector=LabelSelector({"app": "web"}))
    made = SchedulerWorld("a1", "a2", "a3")
    made.lose("a3")
    made.submit(job(replicas=4, rules=PlacementRules((("app", "web"),), spread=(even,))))
    assert len(made.schedule().placed) == 2
    assert made.schedule().placed == ()
    remove(made, "a3")
    assert len(made.schedule().placed) == 2


@pytest.mark.parametrize("gpu", [0, 1000])
def test_in_flight_placement_to_a_removed_node_blocks_nothing(gpu: int) -> None:
    """After a leader fails, the outcome of its plan is unknown for a while."""
    made = SchedulerWorld("a2")
    made.register("a1", gpus=Gpus(1, "x"))
    made.submit(job(node_selector=(("skerry/node", "a1"),), gpu_thousandths=gpu))
    planner = Planner(made.state)
    flying = {
        (placement.allocation, placement.attempt): placement for placement in planner.plan(made.now_ms).placements
    }
    assert [placement.node for placement in flying.values()] == ["a1"]
    made.lose("a1")
    remove(made, "a1")
    made.submit(job("more"))
    for fresh in (planner, Planner(made.state)):
        [placement] = fresh.plan(made.now_ms, in_flight=flying).placements
        assert (placement.allocation, placement.node) == ("default/more.0", "a2")


def test_removed_nodes_do_not_count_towards_cluster_size() -> None:
    """On small clusters, pending allocations are repacked so that more of them fit."""
    made = SchedulerWorld("a1", "a2", cpu=1000)
    for _ in range(40):
        made.register("a3")
        made.lose("a3")
        remove(made, "a3")
    made.submit(job("small", replicas=2, cpu_millicores=400))
    made.submit(job("large", cpu_millicores=900))
    assert len(make_plan(made.state, made.now_ms).placements) == 3
