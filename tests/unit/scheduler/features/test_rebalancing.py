"""The rebalancer's strategies, their limits at apply, and the measured-load score."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from scheduler.controllers.migration import advance_due
from scheduler.explain.placement import explain
from scheduler.features.learning.policy import Observer
from scheduler.features.rebalancing.load import STALE_MS, Load, Loads, LoadTracker
from scheduler.features.rebalancing.planner import command_for, load_scores, plan_round
from scheduler.features.rebalancing.rules import RETRY_MS
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import load_job
from scheduler.model import commands
from scheduler.model.features.autoscaling import Predictive
from scheduler.model.features.learning import FEATURES
from scheduler.model.features.rebalancing import RebalancePolicy, RoundPlan
from scheduler.model.migration import MigrationReport, Step
from scheduler.model.types import (
    Gpus,
    LabelSelector,
    NodeTerm,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    Requirement,
    RestartPolicy,
    UpdatePolicy,
    WeightedNodeTerm,
)
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.placement.moves import STALLED_MS
from scheduler.state.apply.placement.reservation import WAITED_MS
from testbed.clusters.dev_cluster import EXAMPLES
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, GIB, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_views import whole

APART = PlacementRules(
    labels=(("app", "db"),),
    pod_affinity=PodAffinityRules(required_anti=(PodAffinityTerm("skerry/node", LabelSelector({"app": "db"})),)),
)
PREFERS_A = PlacementRules(
    node_preferences=(WeightedNodeTerm(1, NodeTerm((Requirement("skerry/node", "In", ("a",)),))),)
)


class Cluster(SchedulerWorld):
    """Nodes with four cores in a pool that has opted in. `use` holds the measured millicores by job."""

    def __init__(self, nodes: str, strategy: Any, *, gpus: int = 0, **policy: Any) -> None:
        super().__init__()
        self.planner, self.use, self.silent = Planner(self.state), dict[str, int](), ""
        self.configure(strategies=(strategy,), **{"min_age_seconds": 0, **policy})
        for node in nodes:
            self.register(node, gpus=Gpus(gpus))

    def configure(self, **policy: Any) -> None:
        self.policy = RebalancePolicy(**policy)
        self.apply(commands.SetPool("default", None, None, 1, self.policy))

    def put(self, name: str, nodes: str, use: int = 0, **changes: Any) -> None:
        self.use[name] = use
        self.submit(job(name, replicas=len(nodes), **changes))
        plan = self.plan(*(self.at(f"default/{name}.{ordinal}", node) for ordinal, node in enumerate(nodes)))
        for allocation, _, _ in plan.placed:
            self.runs(allocation)

    def ask(self, name: str, **changes: Any) -> None:
        self.submit(job(name, **changes))
        self.now_ms += WAITED_MS

    def loads(self) -> Loads:
        store = self.state.store
        return Loads(
            {node: None for node in store.nodes.slot_of if node not in self.silent},
            {
                job_record.allocation(at): Load(self.use.get(job_record.name, 0))
                for job_record in store.jobs
                for at in range(job_record.replicas)
            },
        )

    def planned(self, *absent: str, loads: Loads | None = None) -> RoundPlan:
        return plan_round(self.state, "default", self.policy, loads or self.loads(), self.now_ms, absent=absent)

    def command(self) -> Any:
        return command_for(self.planned(), self.now_ms)

    def advance(self) -> list[tuple[str, str]]:
        events = []
        while (command := advance_due(self.state, self.now_ms)) is not None:
            events += [
                (fields["do"], fields["why"]) for kind, fields in self.apply(command).changes if kind == "rebalance"
            ]
        return events

    def migrate(self) -> None:
        """Play the agents' part in the migrations in progress."""
        for migration in self.state.store.migrations.active:
            for node, step in ((migration.source, Step.OFFERED), (migration.destination, Step.PREPARED)):
                self.apply(commands.ReportMigration(node, (MigrationReport(migration.id, step),), self.now_ms))
            self.report(migration.allocation, "exited", STOPPED, node=migration.source, epoch=migration.source_epoch)
            self.report(migration.allocation, "running", node=migration.destination, epoch=migration.id)

    def place(self) -> bool:
        plan = self.plan(*self.planner.plan(self.now_ms).placements)
        assert not plan.refused
        for allocation, _, _ in plan.placed:
            self.runs(allocation)
        return bool(plan.placed)

    def round(self, loads: Loads | None = None) -> int:
        """Carry out one round after the cooldown, and return its number of moves. Apply must accept them all."""
        self.now_ms += 1000 * self.policy.cooldown_seconds
        plan = self.planned(loads=loads)
        if (command := command_for(plan, self.now_ms)) is not None:
            assert self.apply(command).ok
            while self.advance():
                self.place()
                self.migrate()
            self.place()
        assert [self.node_of(move.allocation) for move in plan.moves] == [move.target for move in plan.moves]
        return len(plan.moves)

    def settle(self) -> int:
        counts = [self.round()]
        while counts[-1]:
            assert len(counts) < 60, "it does not converge"
            counts.append(self.round())
        return sum(counts)

    def node_of(self, allocation: str) -> str:
        return str(self.formatted(allocation).node)

    def why(self, name: str, part: str = "reason") -> Any:
        return getattr(explain(self.state, f"default/{name}", self.now_ms), part)


def hot(policy: dict[str, Any] | None = None, **changes: Any) -> Cluster:
    """Node a is at 60% and b is idle. Only web can move."""
    cluster = Cluster("ab", "balance", **policy or {})
    cluster.put("fixed", "a", 1200, kind="batch")
    cluster.put("web", "a", 1200, **changes)
    return cluster


def split(small: dict[str, Any] | None = None, large: dict[str, Any] | None = None) -> Cluster:
    """Both GPUs are half taken, that of b by a batch job, and a whole one is requested."""
    cluster = Cluster("ab", "defragment", gpus=1)
    cluster.put("small", "a", gpu_thousandths=500, **small or {})
    cluster.put("fixed", "b", gpu_thousandths=500, kind="batch")
    cluster.ask("large", gpu_thousandths=1000, **large or {})
    return cluster


def test_hot_node_is_relieved_as_predicted_and_explain_says_why() -> None:
    cluster = hot()
    plan = cluster.planned()
    assert plan.before is not None
    assert (plan.before.highest, plan.before.deviation) == (60, 30)
    assert cluster.settle() == 1
    assert cluster.planned().before == plan.after
    assert cluster.planned().notes == ("balance: the widest gap between nodes is 0% CPU, within the threshold of 9%",)
    (replaced,) = cluster.why("web", "replaced")
    assert "to balance load: a was at 60% CPU and b at 0%" in replaced.why


@pytest.mark.parametrize(
    "web",
    [
        {"kind": "batch"}, {"gang": True}, {"available_min": 1}, {"restart_policy": RestartPolicy.NEVER},
        {"node_selector": (("skerry/node", "a"),)}, {"update": UpdatePolicy(1, ready_ms=1000)},
    ],
    ids=lambda changes: next(iter(changes)),
)  # fmt: skip
def test_protected_allocations_are_neither_planned_nor_accepted(web: dict[str, Any]) -> None:
    assert not hot(**web).planned().moves
    assert hot(**web).apply(hot().command()).code == "round-outdated"


def test_balance_leaves_young_allocations_preferred_nodes_and_absent_nodes_alone() -> None:
    assert not hot(rules=PREFERS_A).planned().moves
    assert not hot().planned("b").moves
    cluster = hot({"min_age_seconds": 100})
    assert "a is at 60% CPU, but nothing on it may move" in cluster.planned().notes[0]
    assert (cluster.round(), cluster.round()) == (0, 1)


def test_budget_does_not_stop_a_move_whose_new_copy_starts_first() -> None:
    assert hot(available_min=1, on_disconnect="replace").planned().moves


def test_anti_affinity_holds_between_the_moves_of_one_round() -> None:
    cluster = Cluster("abc", "balance")
    cluster.put("fixed", "ab", 3000, kind="batch")
    cluster.put("db", "ab", 500, rules=APART)
    assert cluster.settle() == 1


def test_rounds_need_the_strategy_and_keep_to_the_batch_size_and_cooldown() -> None:
    cluster = Cluster("abcd", "balance", max_moves=3)
    cluster.put("web", "a" * 8, 400)
    command = cluster.command()
    assert len(command.moves) == 3
    assert cluster.apply(replace(command, strategy="consolidate")).code == "rebalancing-off"
    cluster.configure(strategies=("balance",), max_moves=2, min_age_seconds=0)
    assert cluster.apply(command).code == "round-outdated"
    assert cluster.apply(cluster.command()).ok
    assert "in progress" in cluster.apply(replace(command, time_ms=cluster.now_ms + 10**6)).message
    while cluster.advance():
        assert len(cluster.state.store.migrations.active) == 1, "a job has one migration at a time"
        cluster.migrate()
    assert "cooldown" in cluster.apply(cluster.command()).message
    assert cluster.round() == 2


MEANWHILE: dict[str, Callable[[Cluster], Any]] = {
    "is cordoned": lambda cluster: cluster.cordon("b"),
    "needs 100 cpu": lambda cluster: cluster.put("rival", "b", cpu_millicores=4000),
    "disruption budget": lambda cluster: cluster.submit(job("web", available_min=1)),
    "no longer on a": lambda cluster: cluster.ends("default/web.0", BAD),
    "quota": lambda cluster: cluster.apply(commands.SetNamespace("default", {"allocations": 2}, (), 0, 1)),
    "turned off": lambda cluster: cluster.configure(),
    "stalled": lambda cluster: setattr(cluster, "now_ms", cluster.now_ms + STALLED_MS),
}


@pytest.mark.parametrize("why", MEANWHILE)
def test_each_move_is_checked_again_when_it_starts(why: str) -> None:
    cluster = hot()
    cluster.apply(cluster.command())
    late = advance_due(cluster.state, cluster.now_ms)
    assert late is not None
    MEANWHILE[why](cluster)
    ((_, event),) = cluster.apply(replace(late, time_ms=cluster.now_ms)).changes
    assert (event["do"], why in event["why"]) == ("skip", True), event
    assert not cluster.state.store.migrations.all()


def test_failed_move_is_not_repeated_at_once() -> None:
    cluster = hot()
    cluster.apply(cluster.command())
    cluster.advance()
    cluster.apply(
        commands.AbortMigration((migration := cluster.state.store.migrations.active[0]).id, "no", cluster.now_ms)
    )
    cluster.report(migration.allocation, "exited", STOPPED, node="b", epoch=migration.id)
    assert not cluster.round()
    cluster.now_ms += RETRY_MS
    assert cluster.round()


def test_unmeasured_node_is_left_out_and_many_pause_the_pool() -> None:
    cluster = Cluster("abcde", "balance")
    cluster.put("web", "aaaaa", 700)
    cluster.silent = "b"
    assert {move.target for move in cluster.planned().moves} == set("cde")
    cluster.silent = "bc"
    assert cluster.planned().notes == ("balance: paused: 2 of 5 nodes have no recent measurements, such as b",)
    cluster.now_ms += 1000 * cluster.policy.window_seconds + STALE_MS + 1
    assert "such as a" in cluster.planned(loads=Loads(dict.fromkeys("acde"))).notes[0], "a reports no allocation"


@settings(max_examples=25, deadline=None)
@given(
    strategy=st.sampled_from(("balance", "consolidate")),
    jobs=st.lists(
        st.tuples(st.text("abcde", min_size=1, max_size=3), st.integers(0, 2500), st.integers(1, 5)), max_size=8
    ),
    max_moves=st.integers(1, 4),
)
def test_steady_load_converges(strategy: str, jobs: list[tuple[str, int, int]], max_moves: int) -> None:
    cluster = Cluster("abcd", strategy, max_moves=max_moves)
    cluster.register("e", cpu=9000)
    for number, (nodes, use, size) in enumerate(jobs):
        cluster.put(f"j{number}", nodes, use, memory_bytes=size * GIB // 8)
    cluster.place()
    cluster.settle()


def test_noise_alone_moves_nothing_but_a_real_gap_does() -> None:
    def moves(extra: int) -> int:
        cluster, rng = Cluster("ab", "balance", tolerance_percent=1, window_seconds=40), random.Random(1)
        cluster.put("web", "aaaabbbb")
        tracker = LoadTracker(cluster.policy)
        for _ in range(10):
            cluster.now_ms += 5000
            for at, node in enumerate("aaaabbbb"):
                use = rng.choice((0, 1000)) + extra * (node == "a")
                tracker.observe(cluster.now_ms, node, {f"default/web.{at}": (use, 0)})
        loads = tracker.loads(cluster.now_ms)
        certain = replace(
            loads, allocations={name: Load(load.cpu_millicores) for name, load in loads.allocations.items()}
        )
        assert cluster.planned(loads=certain).moves
        return len(cluster.planned(loads=loads).moves)

    assert (moves(0), moves(600) > 0) == (0, True)


def test_tracker_needs_half_a_window_and_forgets_stale_samples() -> None:
    tracker = LoadTracker(RebalancePolicy(window_seconds=20))
    for now_ms, use in ((0, 100), (5000, 200), (10_000, 300)):
        assert not tracker.loads(now_ms).allocations
        tracker.observe(now_ms, "a", {"default/web.0": (use, 7)})
    assert tracker.loads(10_000).allocations["default/web.0"].cpu_millicores == 200
    assert tracker.loads(10_001 + STALE_MS) == Loads()


@pytest.mark.parametrize("forecasts", [False, True])
def test_forecast_moves_work_before_a_recurring_peak(forecasts: bool) -> None:
    forecast = Predictive(step_seconds=10, season_seconds=(100,), lead_seconds=20) if forecasts else None
    cluster = Cluster("ab", "balance", forecast=forecast, window_seconds=2)
    cluster.put("web", "aa")
    tracker = LoadTracker(cluster.policy)
    for step in range(89):
        cluster.now_ms = 2_000_000 + 10_000 * step
        tracker.observe(
            cluster.now_ms, "a", dict.fromkeys(("default/web.0", "default/web.1"), (50 + 1500 * (step % 10 == 9), 0))
        )
        tracker.observe(cluster.now_ms, "b", {})
        tracker.end_sample(cluster.now_ms)
    tracker.fit(cluster.now_ms)
    assert len(cluster.planned(loads=tracker.loads(cluster.now_ms)).moves) == forecasts


def test_consolidate_reports_idle_nodes_and_spreads_again_when_load_rises() -> None:
    cluster = Cluster("abcd", "consolidate")
    cluster.put("web", "abcd", 300)
    cluster.submit(job("agent", kind="system"))
    cluster.place()
    cluster.settle()
    assert len(cluster.planned().idle_nodes) == 3
    cluster.use["web"] = 1300
    cluster.settle()
    plan = cluster.planned()
    assert plan.before is not None
    assert (plan.before.highest, len(plan.idle_nodes)) == (65, 2)


def test_consolidate_moves_nothing_off_a_node_that_it_cannot_empty() -> None:
    cluster = Cluster("ab", "consolidate")
    cluster.put("web", "ab")
    cluster.put("fixed", "ab", kind="batch")
    assert not cluster.planned().moves


def test_policy_refuses_opposite_strategies() -> None:
    with pytest.raises(ValueError, match="undo each other"):
        RebalancePolicy(strategies=("balance", "consolidate"))


@pytest.mark.parametrize("request_", [{"cpu_millicores": 4000}, {"memory_bytes": 4 * GIB}, {"gpu_thousandths": 2000}])
def test_several_moves_make_room_and_the_node_is_kept_meanwhile(request_: dict[str, int]) -> None:
    cluster = Cluster("ab", "defragment", gpus=2)
    quarter = {name: amount // 4 for name, amount in request_.items()}
    cluster.put("small", "aabb", **quarter)
    cluster.ask("large", **request_)
    assert cluster.apply(cluster.command()).ok
    assert "the rebalancer is freeing capacity on a by moving default/small.0, default/small.1" in cluster.why("large")
    cluster.advance()
    cluster.migrate()
    cluster.submit(job("rival", node_selector=(("skerry/node", "a"),), **quarter))
    assert not cluster.place()
    assert cluster.plan(cluster.at("default/rival.0", "a")).refused
    copy = FSM()
    copy.restore(cluster.state.index, 1, cluster.state.freeze().chunks())
    assert whole(copy) == whole(cluster.state)
    assert not make_plan(copy, cluster.now_ms).placements
    cluster.advance()
    cluster.migrate()
    cluster.place()
    assert cluster.node_of("default/large.0") == "a"
    assert "to make room for default/large.0" in cluster.why("small", "replaced")[0].why
    assert "defragmentation must wait: pool default is in its cooldown" in cluster.why("rival")


@pytest.mark.parametrize(
    ("small", "large"),
    [({"priority": 1}, {}), ({}, {"preemption": "Never"}), ({}, {"gang": True}), ({}, {"pool": "x"})],
)
def test_ineligible_requests_move_nothing(small: dict[str, Any], large: dict[str, Any]) -> None:
    assert not split(small, large).planned().moves
    assert split(small, large).apply(split().command()).code == "round-outdated"


def test_defragmentation_makes_room_for_a_replacement_while_its_copy_keeps_running() -> None:
    cluster = Cluster("ab", "defragment")
    cluster.put("small", "ab", cpu_millicores=1000)
    cluster.put("large", "a", cpu_millicores=2500)
    cluster.submit(job("large", cpu_millicores=3500))
    cluster.now_ms += WAITED_MS
    assert not cluster.place()
    assert cluster.formatted("default/large.0").state == "running"
    assert cluster.round() == 1
    command = rollout_due(cluster.state.store, cluster.now_ms)[0]
    assert command is not None
    cluster.apply(command)
    cluster.ends("default/large.0", STOPPED)
    assert cluster.place()


def test_no_defragmentation_too_early_needlessly_or_for_a_stopped_job() -> None:
    cluster = split()
    cluster.now_ms -= 1
    assert not cluster.planned().moves
    assert "defragment: no request has been blocked for 10 s" in cluster.planned().notes
    cluster.now_ms += 1
    command = cluster.command()
    cluster.register("c", gpus=Gpus(1))
    assert not cluster.planned().moves
    assert cluster.apply(command).ok
    cluster.stop("large")
    assert cluster.advance() == [("skip", "default/large.0 is no longer pending")]


@settings(max_examples=25, deadline=None)
@given(
    there=st.lists(st.sampled_from((200, 300, 500, 600)), min_size=4, max_size=9),
    asked=st.lists(st.sampled_from((500, 700, 1000, 2000)), min_size=2, max_size=4),
)
def test_each_round_of_defragmentation_places_a_pending_allocation(there: list[int], asked: list[int]) -> None:
    cluster = Cluster("abcd", "defragment", gpus=2)
    for number, gpu in enumerate(there):
        cluster.put(f"t{number}", "abcd"[number % 4], gpu_thousandths=gpu)
    for number, gpu in enumerate(asked):
        cluster.ask(f"w{number}", gpu_thousandths=gpu, replicas=2)
    cluster.place()

    def pending() -> int:
        return sum(len(job.pending) for job in cluster.state.store.jobs)

    before = pending()
    while cluster.round():
        assert pending() < before
        before = pending()


def test_large_example_runs_only_after_defragmentation() -> None:
    busy, large = (load_job((EXAMPLES / f"rebalancing/{name}.toml").read_text()) for name in ("busy", "large"))
    cluster = Cluster("", "defragment")
    for node in "ab":
        cluster.register(node, cpu=200)
    cluster.put("busy", "ab", cpu_millicores=busy.cpu_millicores)
    cluster.ask("large", cpu_millicores=large.cpu_millicores)
    assert not cluster.place()
    assert cluster.round() == 1
    assert cluster.node_of("default/large.0") in "ab"


def test_learned_policy_counts_only_jobs_that_lack_capacity_in_its_pool() -> None:
    cluster = Cluster("ab", "balance")

    def pending() -> float:
        return Observer("default").observe(cluster.state, cluster.loads(), cluster.now_ms)[FEATURES.index("pending")]

    cluster.submit(job("elsewhere", pool="other"))
    assert cluster.submit(job("flexible", kind="batch", estimate_ms=60_000, deadline_after_ms=3_600_000)).ok
    assert pending() == 0.5
    assert cluster.apply(commands.DelayJob("default/flexible", 1, cluster.now_ms + 60_000, "clean", cluster.now_ms)).ok
    assert pending() == 0


@pytest.mark.parametrize(
    ("strategy", "silent", "node"), [("balance", "", "b"), ("consolidate", "", "a"), ("balance", "a", "c")]
)
def test_placement_follows_measured_load_and_is_neutral_without_it(strategy: str, silent: str, node: str) -> None:
    cluster = Cluster("abc", strategy)
    cluster.put("busy", "a", 1500, cpu_millicores=200)
    cluster.put("idle", "b", 0, cpu_millicores=400)
    cluster.put("hot", "c", 3500)
    cluster.submit(job("new"))
    assert cluster.planner.plan(cluster.now_ms).placements[0].node == "c"
    cluster.silent = silent
    cluster.state.load_scores = {
        "default": load_scores(cluster.state, "default", cluster.policy, cluster.loads(), cluster.now_ms)
    }
    best = cluster.why("new", "scores")[0]
    assert (best.node, "measured-load" in best.parts) == (node, not silent)
    loads = {row.node: row.values.get("measured-load") for row in cluster.why("new", "scores")}
    assert loads["c"] == (None if silent else {"balance": "88% CPU", "consolidate": "above the target load"}[strategy])
    assert cluster.planner.plan(cluster.now_ms).placements[0].node == node


def test_search_stops_at_its_limit_and_later_rounds_reach_the_other_nodes():
    cluster = Cluster("abcdefghz", "balance")
    for node in "abcdefg":  # the hottest nodes, whose work may not move
        cluster.put(f"stuck-{node}", node, use=3900, kind="batch")
    cluster.put("web", "hh", use=1000)
    plans = [
        plan_round(cluster.state, "default", cluster.policy, cluster.loads(), cluster.now_ms + 5000 * n, work_max=300)
        for n in range(16)
    ]
    assert {move.source for plan in plans for move in plan.moves} == {"h"}
    assert any("reached its limit" in note for plan in plans for note in plan.notes)
