"""The replicas ask a node to hand a failed allocation back, for reasons that the node cannot see."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agents.supervision.reconcile import Reconciler
from agents.supervision.restart_rules import History, should_hand_back
from scheduler.engine.plugins import plugin_profile
from scheduler.model import commands
from scheduler.model.containers.task import EmptyDir, Volume
from scheduler.model.types import ContainerStatus, Exit, ExitReason, ResolvedJob
from scheduler.sessions.desired_state import DesiredStateTracker
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld, job


class Cluster(SchedulerWorld):
    """One job on the node a1, whose agent gets deltas."""

    def __init__(self, spec: ResolvedJob, *, has_spare_node: bool = True) -> None:
        super().__init__("a1")
        self.submit(spec)
        self.schedule()
        if has_spare_node:
            self.register("a2", cpu=1000)
        self.absent: list[str] = []
        self._tracker = DesiredStateTracker(self.state, "a1", 0, lambda: self.absent)
        self._agent = Reconciler()
        assert self.handed_back() == 0

    def handed_back(self) -> int:
        """Count the allocations that the agent would hand back after a single failure."""
        if self._tracker.has_changes() and (desired := self._tracker.next()):
            self._agent.apply_desired(desired)
        history = History(failures=1, streak=1, last_exit=BAD)
        return sum(should_hand_back(assignment, history) for assignment in self._agent.assigned().values())

    def fill_spare_node(self) -> None:
        self.submit(job("other", kind="batch", cpu_millicores=1000, node_selector=(("skerry/node", "a2"),)))
        self.schedule()


def with_empty_dir(spec: ResolvedJob) -> ResolvedJob:
    task = replace(spec.workload.task, volumes=(Volume(name="state", empty_dir=EmptyDir()),))
    return replace(spec, workload=replace(spec.workload, task=task))


def test_broken_node_does_not_use_up_the_retries_that_allocations_share() -> None:
    cluster = Cluster(job(kind="batch", replicas=3, backoff_limit=6))
    for failures, expected in ((1, 0), (2, 3)):
        for ordinal in range(3):
            cluster.crashes(f"default/web.{ordinal}", failures)
        assert cluster.handed_back() == expected


@pytest.mark.parametrize("is_suspect", [False, True])
def test_suspect_node_hands_back_after_one_failure(is_suspect: bool) -> None:
    cluster = Cluster(job())
    if is_suspect:
        cluster.state.store.failures.suspects[0] = True
    cluster.crashes("default/web.0")
    assert cluster.handed_back() == is_suspect


def test_work_queue_restarts_no_worker_once_one_has_succeeded() -> None:
    spec = job(kind="batch", replicas=3, backoff_limit=6)
    cluster = Cluster(replace(spec, batch=replace(spec.batch, work_queue=True)))
    cluster.crashes("default/web.1")
    assert cluster.handed_back() == 0
    cluster.ends("default/web.0")
    assert cluster.handed_back() == 1
    cluster.crashes("default/web.2")
    assert cluster.handed_back() == 2


def test_crash_loop_stays_until_there_is_another_node() -> None:
    cluster = Cluster(job(), has_spare_node=False)
    cluster.crashes("default/web.0", 3)
    assert cluster.handed_back() == 0
    cluster.register("a2")
    cluster.crashes("default/web.0", 4)
    assert cluster.handed_back() == 1


@pytest.mark.parametrize("kind", ["service", "batch"])
@pytest.mark.parametrize("other_node", ["free", "full", "held", "not selected"])
def test_crash_loop_leaves_only_for_a_node_that_can_take_it(other_node: str, kind: str) -> None:
    selector = (("skerry/node", "a1"),) if other_node == "not selected" else ()
    cluster = Cluster(job(kind=kind, backoff_limit=6, node_selector=selector))
    if other_node in ("full", "held"):
        cluster.submit(job("other", kind=kind, cpu_millicores=1000, node_selector=(("skerry/node", "a2"),)))
        cluster.schedule()
    if other_node == "held":
        cluster.ends("default/other.0", BAD)
    for failures in (1, 2, 3):
        cluster.crashes("default/web.0", failures)
        assert cluster.handed_back() == (failures == 3 and other_node == "free")


@pytest.mark.parametrize(("sidecar_exits", "main_exits", "expected"), [(9, 1, 0), (1, 3, 1)])
def test_only_a_regular_container_moves_a_started_pod(sidecar_exits: int, main_exits: int, expected: int) -> None:
    cluster = Cluster(job())
    sidecar = ContainerStatus("proxy", "waiting", False, 0, sidecar_exits - 1, 0, sidecar_exits, BAD)
    main = ContainerStatus("main", "waiting", False, 0, main_exits - 1, main_exits, main_exits, BAD)
    cluster.report("default/web.0", "running", ready=False, containers=(sidecar, main))
    assert cluster.handed_back() == expected


@pytest.mark.parametrize("is_suspect", [False, True])
def test_failed_start_returns_to_its_volumes_while_the_other_node_is_busy(is_suspect: bool) -> None:
    cluster = Cluster(with_empty_dir(job(kind="batch", backoff_limit=4)))
    cluster.fill_spare_node()
    if is_suspect:
        cluster.state.store.failures.suspects[0] = True
    for _ in range(4):
        epoch = cluster.formatted("default/web.0").epoch
        cluster.ends("default/web.0", Exit(None, None, ExitReason.START_FAILED, False))
        cluster.now_ms += 10_000
        cluster.schedule()
        assignments, _ = cluster.state.desired_for("a1")
        assert [assignment.restarts_epoch for assignment in assignments] == [epoch]


@pytest.mark.parametrize("is_suspect", [False, True])
@pytest.mark.parametrize("has_empty_dir", [False, True])
def test_only_a_crash_loop_without_an_empty_dir_waits_for_a_busy_node(has_empty_dir: bool, is_suspect: bool) -> None:
    spec = job(kind="batch", backoff_limit=6 if is_suspect else 2)
    cluster = Cluster(with_empty_dir(spec) if has_empty_dir else spec)
    cluster.fill_spare_node()
    if is_suspect:
        cluster.state.store.failures.suspects[0] = True
    for failures in (1, 2):
        cluster.crashes("default/web.0", failures)
    assert cluster.handed_back() == (not has_empty_dir)
    assert cluster.state.excluded_nodes(cluster.state.store.jobs.by_id["default/web"]) == [0], "for new allocations"


@pytest.mark.parametrize("gang", [False, True])
def test_handed_back_allocation_returns_to_its_volumes_if_the_other_node_is_taken(gang: bool) -> None:
    cluster = Cluster(with_empty_dir(job(kind="batch", replicas=2, gang=gang, backoff_limit=6)))
    cluster.state.store.failures.suspects[0] = True
    epoch = cluster.formatted("default/web.0").epoch
    cluster.crashes("default/web.0")
    assert cluster.handed_back() == 1
    cluster.fill_spare_node()
    cluster.report(
        "default/web.0", "exited", BAD, containers=(ContainerStatus("main", "exited", False, 0, 0, 1, 1, BAD),)
    )
    cluster.schedule()
    assignments, _ = cluster.state.desired_for("a1")
    assert [assignment.restarts_epoch for assignment in assignments] == [0, epoch]


@pytest.mark.parametrize("backoff_limit", [3, 6], ids=["last retry", "more retries"])
@pytest.mark.parametrize("obstacle", ["none", "absent", "plugin", "quota", "quarantine"])
def test_crash_loop_stays_if_the_planner_would_not_use_the_other_node(obstacle: str, backoff_limit: int) -> None:
    cluster = Cluster(job(kind="batch", backoff_limit=backoff_limit))
    quota = {"allocations": 0 if obstacle == "quota" else 1}
    cluster.apply(commands.SetNamespace("default", quota, (), 0, cluster.now_ms))
    if obstacle == "absent":
        cluster.absent.append("a2")
    elif obstacle == "plugin":
        plugin = SimpleNamespace(filter=lambda nodes, work: nodes.capacity["cpu"] > 1000)
        cluster.state.profiles = {"large": plugin_profile("large", plugin, pytest.fail)}
        cluster.apply(commands.SetProfile("", "large", cluster.now_ms))
    elif obstacle == "quarantine":
        cluster.apply(commands.QuarantineJob("default/web", 1, "a bug", cluster.now_ms))
    for failures in (1, 2, 3):
        cluster.crashes("default/web.0", failures)
    assert cluster.handed_back() == (obstacle == "none")
