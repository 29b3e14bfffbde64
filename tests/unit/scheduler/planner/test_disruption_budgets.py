"""Disruption budgets limit preemption and drains, without blocking jobs needlessly."""

from __future__ import annotations

from itertools import combinations
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.trace.coverage import sometimes
from scheduler.errors import JobFileError
from scheduler.explain.placement import explain
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import Plan
from scheduler.model.responses.nodes import DrainBlocker
from scheduler.model.types import Gpus, UpdatePolicy
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs.deployment import rollout_due
from tests.support.budget import examples
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, fits_on, job
from tests.support.scheduler.state_queries import node_detail
from tests.support.traces.reworded import reworded_trace


def guarded(*nodes: str, replicas: int, needed: int, name: str = "low", **changes: Any) -> SchedulerWorld:
    """Return nodes of 1000m with two running allocations each, under a disruption budget."""
    world = SchedulerWorld(*nodes, cpu=1000)
    world.submit(job(name, replicas=replicas, cpu_millicores=500, available_min=needed, **changes))
    act(world)
    return world


def act(world: SchedulerWorld) -> None:
    """Place pending allocations and let the nodes carry out their orders."""
    world.schedule()
    act_on_nodes(world)


def act_on_nodes(world: SchedulerWorld) -> None:
    """Report stopping attempts as exited, and placed attempts as running."""
    for node in list(world.state.store.nodes.names):
        assigned, stops = world.state.desired_for(node)
        for stop in stops:
            world.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
        for assignment in assigned:
            if world.state_of(assignment.allocation) == "placed":
                world.runs(assignment.allocation)


def look(world: SchedulerWorld) -> None:
    """Take the steps that are due, as the leader does."""
    command, _ = rollout_due(world.state.store, world.now_ms)
    if command is not None:
        world.apply(command)


def running(world: SchedulerWorld, name: str = "low") -> int:
    return world.state.store.budgets.status(world.state.store.jobs.by_id[f"default/{name}"]).available


@pytest.mark.parametrize(
    ("budget", "replicas", "needed"),
    [
        ({"minAvailable": 2}, 3, 2),
        ({"minAvailable": "50%"}, 7, 4),
        ({"maxUnavailable": 1}, 3, 2),
        ({"maxUnavailable": "30%"}, 7, 4),
        ({"maxUnavailable": 0}, 1, 1),
        ({"maxUnavailable": 5}, 3, 0),
        (None, 3, 0),
    ],
)
def test_budget_has_kubernetes_semantics(budget: Any, replicas: int, needed: int) -> None:
    told = {} if budget is None else {"disruptionBudget": budget}
    assert resolve_object({"name": "web", "command": ["a"], "replicas": replicas, **told}).available_min == needed


@pytest.mark.parametrize("budget", [{}, {"minAvailable": 1, "maxUnavailable": 1}, {"minAvailable": "1.5%"}, {"min": 1}])
def test_budget_with_neither_or_both_fields_is_rejected(budget: Any) -> None:
    with pytest.raises(JobFileError) as refused:
        resolve_object({"name": "web", "command": ["a"], "disruptionBudget": budget})
    assert refused.value.details["field"].startswith("disruptionBudget")
    assert refused.value.hint


def test_two_plans_of_two_replicas_do_not_break_a_budget_together() -> None:
    world = guarded("a1", "a2", replicas=4, needed=3)
    for name, node in (("one", "a1"), ("two", "a2")):
        world.submit(job(name, cpu_millicores=500, priority=9, node_selector=(("skerry/node", node),)))
    plans = [make_plan(world.state, world.now_ms, is_local=lambda name, own=own: name == own).placements for own in
             ("default/one", "default/two")]  # fmt: skip
    assert [len(made[0].victims or ()) for made in plans] == [1, 1]
    assert world.plan(*plans[0]).refused == ()
    result = world.plan(*plans[1])
    assert sometimes(reworded_trace(result.changes))["disruption-budget-conflict"] == 1
    (refusal,) = result.refused
    assert refusal.code == "budget-used-up"
    assert refusal.reason == "the disruption budget of default/low: 3 available, 3 required"
    assert running(world) == 3


def test_one_plan_preempts_no_more_than_the_budget_allows() -> None:
    world = guarded("a1", "a2", replicas=4, needed=2)
    world.submit(job("high", replicas=4, cpu_millicores=500, priority=9))
    made = make_plan(world.state, world.now_ms).placements
    assert len(made) == 2
    assert world.plan(*made).refused == ()


def test_preemptible_victims_are_found_behind_closer_protected_nodes() -> None:
    world = SchedulerWorld(*(f"a{number}" for number in range(12)), cpu=1000)
    world.submit(job("held", replicas=11, cpu_millicores=600, available_min=11))
    world.schedule()
    world.submit(job("free", cpu_millicores=1000))
    act(world)
    world.submit(job("high", cpu_millicores=900, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert [name for name, _ in made.victims or ()] == ["default/free.0"]


def test_victims_sharing_a_gpu_are_chosen_regardless_of_run_time() -> None:
    world = SchedulerWorld()
    world.register("a1", gpus=Gpus(2, "A100"))
    world.submit(job("low", replicas=4, gpu_thousandths=500, available_min=2))
    act(world)
    world.ends("default/low.0", BAD)
    world.now_ms += 60_000
    act(world)
    world.submit(job("high", gpu_thousandths=1000, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert len(made.victims or ()) == 2
    assert world.plan(made).refused == ()


def test_a_lost_node_counts_against_the_budget() -> None:
    world = guarded("a1", "a2", replicas=4, needed=2)
    world.lose("a1")
    world.submit(job("high", cpu_millicores=500, priority=9))
    assert make_plan(world.state, world.now_ms).placements == ()


def test_blocked_job_proceeds_when_the_budget_allows_more_without_new_capacity() -> None:
    world = guarded("a1", "a2", replicas=4, needed=3)
    first, node = "default/low.0", world.formatted("default/low.0").node
    world.ends(first, BAD)
    world.now_ms += 60_000
    world.plan(world.at(first, node))
    other = "a2" if node == "a1" else "a1"
    world.submit(job("high", cpu_millicores=500, priority=9, node_selector=(("skerry/node", other),)))
    planner = Planner(world.state)
    assert planner.plan(world.now_ms).placements == ()
    world.runs(first)
    (made,) = planner.plan(world.now_ms).placements
    assert len(made.victims or ()) == 1


def test_blocked_job_proceeds_when_the_budget_is_lowered() -> None:
    world = guarded("a1", replicas=2, needed=2)
    world.submit(job("high", cpu_millicores=500, priority=9))
    planner = Planner(world.state)
    assert planner.plan(world.now_ms).placements == ()
    world.submit(job("low", replicas=2, cpu_millicores=500, available_min=1))
    assert len(planner.plan(world.now_ms).placements) == 1


def test_allocations_not_yet_running_do_not_count_against_the_budget() -> None:
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("low", replicas=2, cpu_millicores=500, available_min=2))
    world.schedule()
    world.submit(job("high", cpu_millicores=500, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert world.plan(made).refused == ()


@pytest.mark.parametrize("drained", [True, False])
def test_returning_node_reports_its_workloads_before_any_is_preempted(drained: bool) -> None:
    world = guarded("a1", "a2", replicas=4, needed=3)
    there = [name for name in (f"default/low.{n}" for n in range(4)) if world.formatted(name).node == "a1"]
    world.lose("a1")
    world.register("a1", cpu=1000)
    if drained:
        world.cordon("a1", "draining")
    else:
        world.submit(job("high", cpu_millicores=1000, priority=9, node_selector=(("skerry/node", "a1"),)))
    look(world)
    world.schedule()
    assert world.state.desired_for("a1")[1] == ()
    for name in there:
        world.runs(name)
    look(world)
    assert running(world) == (3 if drained else 4)


def test_drain_respects_the_budget_and_continues_as_replacements_run() -> None:
    world = guarded("a1", "a2", "a3", replicas=4, needed=3)
    world.cordon("a1", "draining")
    for _ in range(6):
        look(world)
        assert running(world) >= 3
        act(world)
    assert node_detail(world.state, "a1").allocations == []


def test_drain_waits_until_the_budget_allows_a_disruption() -> None:
    world = guarded("a1", "a2", replicas=1, needed=1)
    node = world.formatted("default/low.0").node
    world.cordon(node, "draining")
    assert rollout_due(world.state.store, world.now_ms)[0] is None
    world.submit(job("low", replicas=1, cpu_millicores=500))
    assert world.state_of("default/low.0") == "running", "a new budget restarts nothing"
    look(world)
    assert world.state_of("default/low.0") == "stopping"


@pytest.mark.parametrize("changed", [{}, {"env": {"V": "2"}}])
def test_drain_blocked_by_a_budget_does_not_count_as_a_rollout(changed: dict[str, Any]) -> None:
    update = UpdatePolicy(unavailable_max=1)
    world = guarded("a1", replicas=1, needed=1, update=update)
    world.submit(job("low", replicas=1, cpu_millicores=500, available_min=1, update=update, **changed))
    act(world)
    act(world)
    world.cordon("a1", "draining")
    rollout = world.state.rollout("default/low", world.now_ms) or {}
    assert (rollout.phase, rollout.ready) == ("done", 1)


def test_rollout_continues_while_a_drain_is_blocked_by_the_budget() -> None:
    update = UpdatePolicy(unavailable_max=1)
    world = guarded("a1", "a2", "a3", replicas=2, needed=2, update=update)
    world.submit(job("low", replicas=2, cpu_millicores=500, available_min=2, update=update, env={"V": "2"}))
    act(world)
    act(world)
    world.cordon(world.formatted("default/low.0").node, "draining")
    look(world)
    assert world.state_of("default/low.0") == "running"
    assert world.state_of("default/low.1") == "stopping"


class Random(SchedulerWorld):
    """A small cluster that applies random operations to jobs with disruption budgets."""

    def keeps(self, command: Any) -> None:
        """Apply one of the scheduler's own decisions, and check that it violates no disruption budget."""
        before = self.standing()
        assert not getattr(self.apply(command), "refused", ())
        for name, now in self.standing().items():
            assert now.available >= min(before[name].available, now.needed), name

    def standing(self) -> dict[str, Any]:
        store = self.state.store
        return {job.id: store.budgets.status(job) for job in store.jobs}

    def settled(self) -> None:
        for _ in range(40):
            plan, (step, _) = make_plan(self.state, self.now_ms).placements, rollout_due(self.state.store, self.now_ms)
            if plan:
                self.keeps(Plan(plan, "n1", "test", self.now_ms))
            if step is not None:
                self.keeps(step)
            if not plan and step is None and not self.ends_or_starts():
                return
        raise AssertionError("it goes on for ever")

    def ends_or_starts(self) -> bool:
        index = self.state.index
        act_on_nodes(self)
        return self.state.index > index


jobs = st.lists(
    st.tuples(
        st.integers(1, 4),
        st.sampled_from([200, 300, 500, 900]),
        st.integers(0, 3),
        st.integers(0, 4),
        st.sampled_from([(), (), (80,), (80, 81)]),
        st.sampled_from([0, 0, 1000, 2000]),
    ),
    min_size=2,
    max_size=6,
)


def could_go(world: SchedulerWorld, name: str, *, whatever_budgets_say: bool = False) -> bool:
    """Return whether preemption on some node could fit the job within all budgets, by brute force."""
    store = world.state.store
    for slot, rows in enumerate(store.nodes.rows):
        priority = store.jobs.by_id[name].spec.priority
        lower = [row for row in sorted(rows) if store.attempts.priority[row] < priority]
        ways = [victims for count in range(len(lower) + 1) for victims in combinations(lower, count)]
        if store.nodes.entries[slot].is_schedulable and any(
            fits_on(world.state, name, slot, victims) and (whatever_budgets_say or not store.budgets.violation(victims))
            for victims in ways
        ):
            return True
    return False


@settings(max_examples=examples(100), deadline=None)
@given(st.integers(1, 3), jobs, st.randoms(use_true_random=False))
def test_budgets_are_never_violated_and_no_placeable_job_stays_pending(
    nodes: int, wanted: list[tuple[int, int, int, int, tuple[int, ...], int]], rng: Any
) -> None:
    world = Random()
    for number in range(nodes):
        world.register(f"n{number}", cpu=1000, gpus=Gpus(number + 1, "A100"))
    for number, (replicas, cpu, priority, needed, ports, gpu) in enumerate(wanted):
        size = {"replicas": replicas, "cpu_millicores": cpu, "ports": ports, "gpu_thousandths": gpu}
        world.submit(job(f"j{number}", priority=priority, available_min=needed, **size))
        world.settled()
        node = f"n{rng.randrange(nodes)}"
        world.cordon(node, rng.choice(("draining", "ready")))
        world.settled()
    for job_record in list(world.state.store.jobs):
        if len(job_record.pending):
            assert not could_go(world, job_record.id)
            if not job_record.ports and not job_record.spec.gpu_thousandths:
                told = "disruption budgets prevent" in why(world, job_record.name)
                assert told == could_go(world, job_record.id, whatever_budgets_say=True)


def test_explanations_name_the_blocking_budget() -> None:
    world = guarded("a1", replicas=2, needed=2)
    world.submit(job("high", cpu_millicores=500, priority=9))
    world.cordon("a1", "draining")
    node = node_detail(world.state, "a1")
    assert node.waits_for == [
        DrainBlocker(job="default/low", allocations=2, why="its disruption budget: 2 available, 2 required")
    ]
    assert "2 on a1, which is draining: its disruption budget: 2 available, 2 required" in why(world, "low")
    world.cordon("a1", "ready")
    assert why(world, "high").endswith("disruption budgets prevent preemption: default/low (2 available, 2 required)")
    world.submit(job("low", replicas=2, cpu_millicores=500, available_min=1))
    assert "disruption" not in why(world, "high")
    world.submit(job("high", cpu_millicores=1000, priority=9))
    assert why(world, "high").endswith("default/low (2 available, 1 required)"), "one may go, and both would have to"


def why(world: SchedulerWorld, name: str) -> str:
    found = explain(world.state, f"default/{name}", world.now_ms)
    assert found is not None
    return str(found.reason)
