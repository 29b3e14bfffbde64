"""`on_disconnect: replace`: allocations on a lost node are replaced, and the surplus copy stops on reconnect."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model.commands import Run, StartRuns
from scheduler.model.types import CronSchedule, Exit, RestartPolicy
from tests.support.scheduler.scheduler_world import BAD, OK, STOPPED, SchedulerWorld, job
from tests.support.scheduler.traced_world import TracedWorld

WEB = "default/web.0"


def lost_on_a1(**spec: Any) -> tuple[TracedWorld, int]:
    """Run `web` on a1 and lose that node. Returns the cluster and the epoch of the old copy."""
    world = TracedWorld("a1", "a2")
    world.submit(job(**{"on_disconnect": "replace", **spec}))
    if "cron" in spec:
        next_run(world)
    world.plan(world.at(WEB, "a1"))
    world.runs(WEB)
    world.lose("a1")
    return world, world.formatted(WEB).epoch


def next_run(world: SchedulerWorld) -> str:
    world.now_ms += 60_000
    run = Run("default/web", world.state.job_version("default/web"), world.now_ms)
    [(_, fields)] = world.apply(StartRuns((run,), world.now_ms)).changes
    return str(fields["phase"])


def reason(world: SchedulerWorld) -> str:
    return str(explain(world.state, "default/web", world.now_ms).reason)


def stops_on_a1(world: SchedulerWorld) -> list[int]:
    return [order.epoch for order in world.state.desired_for("a1")[1]]


def test_replacement_is_placed_and_surplus_copy_is_stopped_on_reconnect() -> None:
    world, old = lost_on_a1()
    assert world.state.stop_grace_s("a1") is None, "the loss is not delayed by a grace period"
    world.schedule()
    world.runs(WEB)
    assert (world.formatted(WEB).node, world.state.job_state("default/web")) == ("a2", "running")
    assert "1 may still be running on lost nodes (a1), 1 will be stopped on reconnect" in reason(world)
    world.register("a1")
    world.report(WEB, "running", node="a1", epoch=old)
    assert (world.state.desired_for("a1")[0], stops_on_a1(world)) == ((), [old])
    assert "lost nodes" not in reason(world)


def test_surplus_copy_holds_its_capacity_and_ports_until_it_exits() -> None:
    world, old = lost_on_a1(ports=(80,), cpu_millicores=3000)
    world.schedule()
    world.runs(WEB)
    world.register("a1")
    world.submit(job("same-port", ports=(80,)))
    world.submit(job("large", cpu_millicores=3000))
    assert world.schedule().placed == ()
    world.report(WEB, "exited", STOPPED, node="a1", epoch=old)
    assert len(world.schedule().placed) == 2


def test_copy_is_kept_if_its_node_returns_before_a_replacement_is_placed() -> None:
    world, old = lost_on_a1()
    late = world.at(WEB, "a2")
    world.register("a1")
    assert world.plan(late).refused
    world.runs(WEB)
    assert (world.formatted(WEB).epoch, world.state_of(WEB), stops_on_a1(world)) == (old, "running", [])


@pytest.mark.parametrize("end", [OK, BAD])
def test_late_exit_of_the_surplus_copy_does_not_affect_the_replacement(end: Exit) -> None:
    world, old = lost_on_a1(kind="batch", backoff_limit=0)
    world.schedule()
    world.runs(WEB)
    world.register("a1")
    world.report(WEB, "exited", end, node="a1", epoch=old)
    assert (world.state.job_state("default/web"), world.schedule().placed) == ("running", ())
    world.ends(WEB, OK)
    assert world.state.job_state("default/web") == "complete"


def test_job_stopped_during_the_loss_is_stopped_on_reconnect() -> None:
    world, old = lost_on_a1()
    world.stop()
    assert (world.schedule().placed, world.state.job_state("default/web")) == ((), "stopped")
    assert "may still be running" in reason(world)
    world.register("a1")
    assert (stops_on_a1(world), world.state.job_state("default/web")) == ([old], "stopping")


def test_restart_policy_never_is_not_replaced() -> None:
    world, _ = lost_on_a1(kind="batch", restart_policy=RestartPolicy.NEVER)
    assert world.schedule().placed == ()
    assert "not replaced: restartPolicy Never" in reason(world)


def test_attempt_started_with_keep_is_not_replaced_after_the_job_switches_to_replace() -> None:
    world, _ = lost_on_a1(on_disconnect="keep")
    world.submit(job(on_disconnect="replace"))
    assert world.schedule().placed == ()


def test_pending_replacement_survives_a_snapshot() -> None:
    world, _ = lost_on_a1()
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    assert list(restored.store.jobs.by_id["default/web"].pending.ready()) == [0]


def test_surplus_copy_does_not_count_for_the_disruption_budget_checker() -> None:
    world = TracedWorld("a1", "a2")
    world.submit(job(on_disconnect="replace", replicas=2, available_min=1, cpu_millicores=2000))
    world.plan(world.at(WEB, "a1"), world.at("default/web.1", "a2"))
    old = world.formatted(WEB).epoch
    world.lose("a1")
    world.schedule()
    world.runs(WEB)
    world.runs("default/web.1")
    world.register("a1")
    world.report(WEB, "running", node="a1", epoch=old)
    world.report(WEB, "exited", STOPPED, node="a1", epoch=old)
    world.cordon("a1")
    world.submit(job("urgent", cpu_millicores=2000, priority=9))
    victim = ("default/web.1", world.formatted("default/web.1").epoch)
    assert world.plan(world.at("default/urgent.0", "a2", victims=(victim,))).refused == ()
    assert world.finding("disruption-budget").ok is True


@pytest.mark.parametrize("policy", ["replace", "stop"])
@pytest.mark.parametrize("restart", [RestartPolicy.ON_FAILURE, RestartPolicy.NEVER])
def test_run_on_a_dead_node_does_not_block_later_runs(policy: str, restart: RestartPolicy) -> None:
    world, _ = lost_on_a1(kind="batch", cron=CronSchedule("* * * * *"), on_disconnect=policy, restart_policy=restart)
    if world.schedule().placed:
        assert next_run(world) == "run-left-out", "the replacement is still running"
        world.ends(WEB)
    for _ in range(8):
        assert next_run(world) == "run"
        assert len(world.schedule().placed) == 1
        world.ends(WEB)
        assert world.state.job_state("default/web") == "scheduled"
    assert world.finding("concurrency-policy").ok is True


def test_run_with_keep_on_a_lost_node_blocks_later_runs() -> None:
    world, _ = lost_on_a1(kind="batch", cron=CronSchedule("* * * * *"), on_disconnect="keep")
    assert next_run(world) == "run-left-out"
