"""GPU defragmentation: which allocations migrate, how often, and that their target is reserved."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from hypothesis import event, example, given
from hypothesis import strategies as st

from cluster.telemetry.metrics import Metrics
from raft.errors import OutcomeUnknown
from scheduler.controllers.reservation import ReservationController
from scheduler.controllers.worker import PlanStats, SchedulingService
from scheduler.explain.placement import explain
from scheduler.model import commands
from scheduler.model.types import (
    Gpus,
    LabelSelector,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    RestartPolicy,
    UpdatePolicy,
)
from scheduler.planner import defrag
from scheduler.planner.planner import Planner, make_plan
from scheduler.replication.proposals import Applied
from scheduler.server.metrics import add_metrics
from scheduler.state import FSM
from scheduler.state.apply.reservation import TURN_MS, WAITED_MS
from scheduler.state.tables.reservations import WINDOW_MS
from tests.support.scheduler_world import BAD, STOPPED, World, job
from tests.support.state_views import whole

SMALL, LARGE = "default/small.0", "default/large.0"
APART = PlacementRules(
    pod_affinity=PodAffinityRules(required_anti=(PodAffinityTerm("skerry/node", LabelSelector({"app": "db"})),))
)


class Cluster(World):
    """Nodes with GPUs, under the profile."""

    def __init__(self, *nodes: str, gpus: int = 1) -> None:
        super().__init__()
        self.planner = Planner(self.state)
        self.apply(commands.SetProfile("", "fragmentation", 1))
        for node in nodes:
            self.register(node, gpus=Gpus(gpus))

    def put(self, name: str, gpu: int, *nodes: str, **changes: Any) -> None:
        """A job that runs on these nodes, as far as they have room."""
        self.submit(job(name, gpu_thousandths=gpu, replicas=len(nodes), **changes))
        plan = self.plan(*(self.at(f"default/{name}.{ordinal}", node) for ordinal, node in enumerate(nodes)))
        for allocation, _, _ in plan.placed:
            self.runs(allocation)

    def ask(self, name: str, gpu: int, **changes: Any) -> None:
        self.submit(job(name, gpu_thousandths=gpu, **changes))
        self.now_ms += WAITED_MS

    def found(self, *absent: str) -> Any:
        return next(filter(None, defrag.search(self.state, self.now_ms, absent)), None)

    def place(self) -> bool:
        """What is drafted is accepted, and runs."""
        made = self.planner.plan(self.now_ms).placements
        plan = self.plan(*made)
        assert not plan.refused
        for allocation, _, _ in plan.placed:
            self.runs(allocation)
        return bool(made)

    def carry_out(self, move: commands.Move) -> None:
        assert self.apply(move).changes
        self.place()
        self.ends(move.moved.allocation, STOPPED)
        self.place()
        for each in (move.beneficiary, move.moved):
            assert (self.state_of(each.allocation), self.formatted(each.allocation)["node"]) == ("running", each.node)

    def why(self, name: str, part: str = "reason") -> Any:
        return explain(self.state, f"default/{name}", self.now_ms)[part]


def split(small: dict[str, Any] | None = None, large: dict[str, Any] | None = None) -> Cluster:
    """Two GPUs are half taken, that of b by a batch, and a whole one is asked for."""
    cluster = Cluster("a", "b")
    cluster.put("small", 500, "a", **small or {})
    cluster.put("fixed", 500, "b", kind="batch")
    cluster.ask("large", 1000, **large or {})
    return cluster


def test_a_service_moves_after_its_exit_without_a_failure_and_both_jobs_say_why() -> None:
    cluster = split({"backoff_limit": 0})
    ((kind, told),) = cluster.apply(cluster.found()).changes
    assert (kind, told["victims"], told["node"], told["moved_to"]) == ("preempt", [SMALL], "a", "b")
    assert not cluster.place()
    assert "another allocation is migrating from a to b" in cluster.why("large")
    moved = {"allocation": SMALL, "from": "a", "why": f"it was migrated to free GPUs for {LARGE}"}
    assert cluster.why("small", "replaced") == [moved | {"to": None}]
    cluster.ends(SMALL, BAD)
    assert "capacity is reserved on b" in cluster.why("small")
    cluster.place()
    assert [cluster.formatted(each)["node"] for each in (LARGE, SMALL)] == ["a", "b"]
    store = cluster.state.store
    assert store.attempts.failures[store.find(SMALL, cluster.formatted(SMALL)["epoch"])] == 0
    assert cluster.why("small", "replaced") == [moved | {"to": "b"}]
    assert LARGE not in cluster.why("small"), "it is said once"


@pytest.mark.parametrize(("fate", "count"), [("made", 1), ("refused", 0), ("unknown", 0)])
async def test_only_a_move_that_was_made_counts_as_a_migration(fate: str, count: int) -> None:
    cluster = split()

    async def propose(data: bytes, timeout_s: float) -> Applied:
        if fate == "unknown":
            raise OutcomeUnknown("the leader is gone")
        if fate == "refused":
            cluster.cordon("b")
        index = cluster.state.index + 1
        return Applied(index, 1, cluster.state.apply(index, 1, data).for_caller())

    metrics = Metrics()
    placing: SchedulingService = MagicMock()
    placing.stats = PlanStats()
    controller = ReservationController(
        consensus=Mock(propose=propose), state=cluster.state, wall_ms=lambda: cluster.now_ms, log=Mock()
    )
    add_metrics(
        metrics, node="n1", driver=MagicMock(), state=cluster.state, sessions=MagicMock(), proposals=MagicMock(),
        scheduling=placing, reservations=controller, wall_ms=lambda: cluster.now_ms, credentials=None,
        links=MagicMock(),
        commit_clock=MagicMock(),
    )  # fmt: skip
    await controller._move(())
    assert metrics.registry.get_sample_value("skerry_migrations_total") == count


def test_target_is_reserved_while_the_old_attempt_stops_and_across_snapshots() -> None:
    cluster = split()
    cluster.apply(cluster.found())
    cluster.ask("rival", 500)
    assert not cluster.place()
    assert [each.code for each in cluster.plan(cluster.at("default/rival.0", "b")).refused] == ["no-gpu"]
    flights = cluster.planner.tracker.changes
    assert not cluster.place()
    assert cluster.planner.tracker.changes == flights, "the booking lasts from one draft to the next"
    copy = FSM()
    copy.restore(cluster.state.index, 1, cluster.state.freeze().chunks())
    assert whole(copy) == whole(cluster.state)
    assert not make_plan(copy, cluster.now_ms).placements
    cluster.stop("small")
    cluster.place()
    assert cluster.formatted("default/rival.0")["node"] == "b"


@pytest.mark.parametrize(
    "small",
    [
        {"kind": "batch"}, {"gang": True}, {"priority": 1}, {"profile": "binpack"}, {"available_min": 1},
        {"restart_policy": RestartPolicy.NEVER}, {"rules": APART}, {"node_selector": (("skerry/node", "a"),)},
        {"update": UpdatePolicy(1, ready_ms=2 * WAITED_MS)},
    ],
    ids=lambda changes: next(iter(changes)),
)  # fmt: skip
def test_ineligible_allocations_are_not_migrated(small: dict[str, Any]) -> None:
    assert split(small).found() is None
    assert not split(small).apply(split().found()).changes


@pytest.mark.parametrize("large", [{"preemption": "Never"}, {"gang": True}, {"profile": "spread"}, {"rules": APART}])
def test_ineligible_requests_trigger_no_migration(large: dict[str, Any]) -> None:
    assert split(large=large).found() is None
    assert split(large=large).apply(split().found()).code == "may-not-move"


def test_no_migration_too_early_needlessly_or_on_absent_nodes() -> None:
    cluster = split()
    assert cluster.found("a") is cluster.found("b") is None
    cluster.now_ms -= 1
    assert cluster.found() is None
    cluster.now_ms += 1
    cluster.register("c", gpus=Gpus(1))
    assert cluster.found() is None


MEANWHILE: dict[str, Callable[[Cluster], Any]] = {
    "no-gpu": lambda cluster: cluster.put("rival", 100, "b"),
    "node-not-ready": lambda cluster: cluster.cordon("b"),
    "node-lost": lambda cluster: cluster.lose("a"),
    "node-busy": lambda cluster: cluster.stop("fixed"),
    "job-stopped": lambda cluster: cluster.stop("large"),
    "job-changed": lambda cluster: cluster.submit(job("small", gpu_thousandths=500, available_min=1)),
    "no-such-victim": lambda cluster: cluster.ends(SMALL, BAD),
    "over-quota": lambda cluster: cluster.apply(commands.SetNamespace("default", {"allocations": 2}, (), 0, 1)),
    "move-under-way": lambda cluster: cluster.apply(cluster.found()),
}


@pytest.mark.parametrize("code", MEANWHILE)
def test_a_move_is_checked_again_at_apply(code: str) -> None:
    cluster = split()
    move = cluster.found()
    MEANWHILE[code](cluster)
    before = cluster.state.desired_for("a"), cluster.state.nominations()
    assert cluster.apply(move).code == code
    assert (cluster.state.desired_for("a"), cluster.state.nominations()) == before


@pytest.mark.parametrize(("needed", "code"), [(1, "budget-used-up"), (0, "job-not-ready")])
def test_a_job_that_has_lost_a_copy_meanwhile_keeps_the_other(needed: int, code: str) -> None:
    cluster = Cluster("a", "b")
    cluster.put("small", 500, "a", "b", available_min=needed)
    cluster.ask("large", 1000)
    move = cluster.found()
    cluster.ends("default/small.1", BAD)
    assert cluster.apply(move).code == code


def test_allocation_over_quota_is_not_migrated() -> None:
    cluster = split(large={"namespace": "team"})
    for most, moves in ((2, True), (1, False)):
        cluster.apply(commands.SetNamespace("default", {"allocations": most}, (), 0, 1))
        assert (cluster.found() is not None) == moves


@pytest.mark.parametrize(("others", "allowed"), [(0, 2), (15, 3)])
def test_two_percent_move_in_an_hour_and_two_on_a_small_cluster(others: int, allowed: int) -> None:
    cluster = Cluster(*"abcdefghij")
    cluster.put("small", 500, *"abcdefghij")
    cluster.put("others", 0, *"abcdefghij" * others, kind="batch")
    cluster.ask("large", 1000, replicas=5)
    for _ in range(allowed):
        cluster.carry_out(cluster.found())
        cluster.now_ms += WAITED_MS
    assert cluster.found() is None
    assert f"{allowed} allocations were moved within the last hour" in cluster.why("large")
    cluster.now_ms += WINDOW_MS
    assert cluster.found() is not None


def test_no_allocation_moves_twice_in_an_hour() -> None:
    cluster = split()
    cluster.carry_out(cluster.found())
    cluster.stop("large")
    cluster.ends(LARGE, STOPPED)
    cluster.ask("picky", 500, node_selector=(("skerry/node", "b"),))
    assert cluster.found() is None
    cluster.now_ms += WINDOW_MS
    assert cluster.found() is not None


def test_later_searches_rotate_to_other_requests_and_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(defrag, "CLASSES_MAX", 1)
    monkeypatch.setattr(defrag, "NODES_MAX", 1)
    cluster = Cluster("a", "b")
    cluster.put("fixed", 300, "a", kind="batch")
    cluster.put("small", 600, "b")
    cluster.ask("hopeless", 2000)
    cluster.ask("large", 1000)
    found = []
    for _ in range(4):
        cluster.now_ms += TURN_MS
        found.append(cluster.found())
    assert found.count(None) == 3


@given(
    gpus=st.integers(1, 2),
    there=st.lists(st.sampled_from((200, 300, 500, 600)), min_size=4, max_size=7),
    asked=st.lists(st.tuples(st.sampled_from((500, 700, 1000, 2000)), st.integers(1, 3)), min_size=2, max_size=4),
)
@example(gpus=1, there=[500] * 4, asked=[(1000, 2), (700, 1)])
def test_each_migration_reduces_pending_allocations_so_migration_terminates(
    gpus: int, there: list[int], asked: list[tuple[int, int]]
) -> None:
    cluster = Cluster(*"abcd", gpus=gpus)
    for number, gpu in enumerate(there):
        cluster.put(f"t{number}", gpu, "abcd"[number % 4])
    for number, (gpu, replicas) in enumerate(asked):
        cluster.ask(f"w{number}", gpu, replicas=replicas)
    cluster.place()

    def waiting() -> set[str]:
        return {each.allocation(ordinal) for each in cluster.state.store.jobs for ordinal in each.pending.ready()}

    while True:
        cluster.now_ms += WINDOW_MS
        if (move := cluster.found()) is None:
            break
        event("moved")
        before = waiting()
        cluster.carry_out(move)
        assert waiting() < before
