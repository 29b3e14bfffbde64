"""Rolling updates, drains and rollbacks against the state machine."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.mutations import apply_mutations
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.responses.nodes import DisplacedJob
from scheduler.model.types import AT_ONCE, LabelSelector, PlacementRules, PodAffinityRules, PodAffinityTerm
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.jobs.history import REVISIONS_KEPT
from scheduler.state.results import JobResult
from tests.support.api_calls import as_json
from tests.support.budget import seeds
from tests.support.limits import set_shares
from tests.support.scheduler.rollouts import ROLLING, WEB, RolloutWorld, deployed, web
from tests.support.scheduler.scheduler_world import BAD, OK, job
from tests.support.scheduler.state_queries import job_detail, node_detail
from tests.support.scheduler.traced_world import TracedWorld


def test_a_new_revision_replaces_one_at_a_time_and_waits_until_it_is_ready() -> None:
    cluster = deployed()
    cluster.submit(web("2"))
    assert cluster.versions() == {f"{WEB}.{n}": "1" for n in (1, 2, 3)}, "one is stopped with the submission itself"
    cluster.nodes_act()
    cluster.nodes_act()
    assert cluster.versions()[f"{WEB}.0"] == "2"
    cluster.now_ms += 4_999
    assert cluster.evaluate() is None, "it has not run for long enough"
    assert rollout_due(cluster.state.store, cluster.now_ms)[1] == cluster.now_ms + 1
    cluster.now_ms += 1
    cluster.evaluate()
    assert f"{WEB}.1" not in cluster.versions()
    cluster.settle(seconds=30)
    assert set(cluster.versions().values()) == {"2"}
    assert as_json(cluster.rollout()) == {"phase": "done", "revision": 2, "updated": 4, "ready": 4}
    assert cluster.evaluate() is None


def test_submission_with_a_slow_clock_respects_max_unavailable() -> None:
    cluster = deployed()
    cluster.now_ms -= 60_000
    cluster.submit(web("2"))
    assert len(cluster.versions()) == 3
    cluster.nodes_act()
    assert cluster.running() == 3, "what runs of the revision before is at work, whatever the time"


def test_broken_revision_stalls_its_own_rollout() -> None:
    cluster = deployed()
    cluster.submit(web("bad"))
    cluster.settle(broken="bad", seconds=300)
    assert cluster.running() == 3, "the others are still at work"
    assert cluster.rollout().phase == "stalled"
    cluster.submit(web("3"))
    cluster.settle()
    assert set(cluster.versions().values()) == {"3"}


def test_stalled_rollout_rolls_back_automatically_only_once() -> None:
    cluster = deployed(auto_rollback=True)
    cluster.submit(web("bad", auto_rollback=True))
    cluster.settle(broken="bad", seconds=120)
    assert set(cluster.versions().values()) == {"1"}
    assert cluster.state.job_version(WEB) == 3
    newest, failed, first = cluster.state.history(WEB, reveal=True)  # type: ignore[misc]
    assert (newest.rolled_back_from, failed.version, first.version) == (2, 2, 1)
    cluster.settle(broken="1", seconds=400)
    assert cluster.state.job_version(WEB) == 3, "what it went back to is not left by itself"


def start_replacement_after(delay_ms: int) -> RolloutWorld:
    """Update a service, and let its first replacement start `delay_ms` into the progress deadline."""
    cluster = deployed(auto_rollback=True)
    cluster.submit(web("2", auto_rollback=True))
    cluster.nodes_act()
    cluster.now_ms += delay_ms
    cluster.nodes_act()
    return cluster


def test_replacement_that_starts_just_before_the_deadline_is_not_rolled_back() -> None:
    cluster = start_replacement_after(ROLLING.deadline_ms - 300)
    cluster.settle()
    assert set(cluster.versions().values()) == {"2"}


def test_replacement_that_starts_late_and_fails_is_rolled_back_after_a_whole_deadline() -> None:
    cluster = start_replacement_after(ROLLING.deadline_ms - 300)
    cluster.settle(seconds=2)
    cluster.settle(broken="2", seconds=50)
    assert cluster.state.job_version(WEB) == 2
    cluster.settle(broken="2", seconds=10)
    assert cluster.state.job_version(WEB) == 3


def test_working_revision_is_not_rolled_back_because_the_old_attempt_was_slow_to_stop() -> None:
    cluster = start_replacement_after(ROLLING.deadline_ms + 300)
    cluster.settle()
    assert set(cluster.versions().values()) == {"2"}


def test_automatic_rollback_waits_until_it_fits_in_the_share() -> None:
    cluster = deployed(auto_rollback=True)
    cluster.submit(web("bad", auto_rollback=True))
    set_shares(cluster, {"job-bytes": 1})
    cluster.settle(broken="bad", seconds=120)
    assert cluster.state.job_version(WEB) == 2
    set_shares(cluster, {"job-bytes": 1 << 20})
    cluster.settle(broken="bad")
    assert cluster.state.job_version(WEB) == 3


def release_broken(cluster: RolloutWorld, count: int) -> None:
    for number in range(count):
        cluster.submit(job(env={"V": "bad", "N": str(number)}, replicas=4, update=replace(ROLLING, auto_rollback=True)))
        cluster.settle(broken="bad", seconds=3)
    cluster.settle(broken="bad", seconds=100)


@pytest.mark.parametrize("count", [2, REVISIONS_KEPT + 3])
@pytest.mark.parametrize("good", ["1", "2"])
@pytest.mark.slow_combinations
def test_auto_rollback_returns_to_the_newest_stable_revision(count: int, good: str) -> None:
    cluster = deployed()
    cluster.submit(web(good))
    cluster.settle(seconds=40)
    release_broken(cluster, count)
    assert list(cluster.versions().values()) == [good] * 4
    assert cluster.rollout().phase == "done"


@pytest.mark.parametrize(("first", "phase", "version"), [("1", "done", 4), ("bad", "stalled", 3)])
def test_without_a_stable_revision_auto_rollback_needs_a_running_one(first: str, phase: str, version: int) -> None:
    cluster = RolloutWorld("a1")
    cluster.submit(web(first))
    cluster.settle(broken="bad", seconds=2)
    release_broken(cluster, 2)
    assert (cluster.rollout().phase, cluster.state.job_version(WEB), cluster.evaluate()) == (phase, version, None)


def test_scaling_to_zero_does_not_make_a_revision_stable() -> None:
    cluster = deployed()
    cluster.submit(web("bad", 0))
    cluster.settle(seconds=8)
    release_broken(cluster, 1)
    assert list(cluster.versions().values()) == ["1"] * 4


@pytest.mark.parametrize("mutations", [(), ("rollback-to-previous",)])
def test_checker_detects_a_rollback_to_a_broken_revision(mutations: tuple[str, ...]) -> None:
    class Traced(TracedWorld, RolloutWorld):
        pass

    cluster = Traced("a1")
    cluster.submit(web("1"))
    cluster.settle(seconds=8)
    with apply_mutations(mutations):
        release_broken(cluster, 2)
    assert ("never stable" in str(cluster.finding("rollout-limits"))) == bool(mutations)


def test_rollback_restarts_only_replaced_allocations() -> None:
    cluster = deployed()
    cluster.submit(web("2"))
    cluster.settle(seconds=8)
    epochs = {n: cluster.formatted(f"{WEB}.{n}").epoch for n in range(4)}
    cluster.submit(web("1"))
    cluster.settle()
    assert set(cluster.versions().values()) == {"1"}
    kept = [n for n in range(4) if cluster.formatted(f"{WEB}.{n}").epoch == epochs[n]]
    assert kept == [2, 3]


def test_rollback_adopts_no_allocations_of_other_revisions() -> None:
    cluster = deployed()
    cluster.submit(web("2"))
    cluster.settle(seconds=8)
    epochs = {n: cluster.formatted(f"{WEB}.{n}").epoch for n in range(4)}
    cluster.submit(web("3"))
    cluster.submit(web("2"))
    cluster.settle()
    kept = [n for n in range(4) if cluster.formatted(f"{WEB}.{n}").epoch == epochs[n]]
    assert kept == [1], "0 was stopped for the third revision, 2 and 3 were still of the first"


def test_rollback_reruns_a_finished_batch() -> None:
    cluster = RolloutWorld("a1")
    for command, end in (("sum", OK), ("wrong", None), ("sum", None)):
        cluster.submit(job(kind="batch", command=(command,)))
        if end is not None:
            cluster.schedule()
            cluster.ends(f"{WEB}.0", end)
    assert [placed[:2] for placed in cluster.schedule().placed] == [(f"{WEB}.0", 2)]


def test_canaries_wait_for_promotion() -> None:
    cluster = deployed(canary=1)
    cluster.submit(web("2", canary=1))
    cluster.settle(seconds=30)
    assert sorted(cluster.versions().values()) == ["1", "1", "1", "2"]
    assert cluster.rollout().phase == "canary"
    refused: JobResult = cluster.apply(commands.PromoteJob("default", "web", 1, cluster.now_ms))
    assert refused.code == "version-conflict"
    cluster.promote()
    cluster.settle()
    assert set(cluster.versions().values()) == {"2"}


def test_drain_moves_one_allocation_at_a_time() -> None:
    cluster = deployed()
    cluster.register("a3")
    cluster.cordon("a1", "draining")
    for _ in range(60):
        cluster.evaluate()
        assert cluster.running() >= 3
        cluster.nodes_act()
        cluster.now_ms += 1_000
    assert cluster.running() == 4
    assert cluster.state.desired_for("a1") == ((), ())
    assert node_detail(cluster.state, "a1").state == "draining"


def test_affine_allocations_leave_a_drained_rack_together_or_not_at_all() -> None:
    cluster = RolloutWorld("a1", "b1")
    for node in ("a1", "b1"):
        cluster.apply(commands.SetNodeLabels(node, {"rack": node[0]}, (), cluster.now_ms))
    near = PodAffinityRules(required=(PodAffinityTerm("rack", LabelSelector({"skerry/job": "web"})),))
    together = replace(web("1"), rules=PlacementRules(pod_affinity=near))
    cluster.submit(together)
    cluster.settle(seconds=8)
    home = cluster.formatted(f"{WEB}.0").node
    cluster.cordon(home, "draining")
    cluster.settle()
    (waits,) = node_detail(cluster.state, home).waits_for
    assert waits.why.endswith("pod affinity keeps them together: with strategy Recreate all would move at once")
    cluster.submit(replace(together, update=AT_ONCE))
    cluster.settle()
    assert {cluster.formatted(f"{WEB}.{n}").node for n in range(4)} == {"a1", "b1"} - {home}


def test_drain_respects_max_unavailable_when_the_leaders_clock_is_behind() -> None:
    cluster = deployed(ready_ms=0)
    cluster.cordon("a1", "draining")
    cluster.now_ms -= 3_600_000  # by this leader's clock, all start times are in the future
    assert cluster.evaluate() is not None
    assert cluster.running() == 3


def test_drained_service_is_displaced_until_its_replacement_is_ready() -> None:
    cluster = RolloutWorld("a1")

    def displaced() -> Any:
        return node_detail(cluster.state, "a1", cluster.now_ms).displaced

    cluster.cordon("a1", "draining")
    assert displaced() == []
    cluster.cordon("a1", "ready")
    cluster.submit(web("1", 1))
    cluster.settle(seconds=8)
    cluster.cordon("a1", "draining")
    assert displaced() == []
    cluster.settle(seconds=2)
    assert displaced() == [DisplacedJob(job=WEB, allocations=1)]
    cluster.register("a2")
    assert cluster.schedule().placed
    assert displaced() == [DisplacedJob(job=WEB, allocations=1)]
    cluster.nodes_act()
    assert displaced() == [DisplacedJob(job=WEB, allocations=1)]
    cluster.now_ms += ROLLING.ready_ms
    assert displaced() == []


@pytest.mark.parametrize(("ready_ms", "backoff_limit"), [(5_000, -1), (0, -1), (5_000, 8)])
def test_drained_service_stays_displaced_while_its_replacement_crashes(ready_ms: int, backoff_limit: int) -> None:
    cluster, allocation = RolloutWorld("a1"), f"{WEB}.0"

    def displaced() -> Any:
        return node_detail(cluster.state, "a1", cluster.now_ms).displaced

    cluster.submit(replace(web("1", 1, ready_ms=ready_ms), backoff_limit=backoff_limit))
    cluster.settle(seconds=8)
    cluster.cordon("a1", "draining")
    cluster.settle(seconds=2)
    cluster.register("a2")
    for crashes in range(9):  # more than the attempts that an allocation retains
        assert cluster.schedule().placed
        cluster.runs(allocation)
        cluster.now_ms += 300
        assert displaced() or not (crashes or ready_ms)
        cluster.ends(allocation, BAD)
        cluster.now_ms += 600_000
        assert displaced() == [DisplacedJob(job=WEB, allocations=1)]
        cluster.restart()
    cluster.stop()
    assert displaced() == []


def test_a_batch_on_a_drained_node_may_finish() -> None:
    cluster = RolloutWorld("a1")
    cluster.submit(job("sum", kind="batch"))
    cluster.nodes_act()
    cluster.cordon("a1", "draining")
    assert cluster.evaluate() is None


def test_scaling_or_changing_strategy_starts_no_rollout() -> None:
    cluster = deployed()
    cluster.submit(web("1", replicas=3, unavailable_max=2))
    assert cluster.evaluate() is None
    assert len(cluster.state.history(WEB)) == 1  # type: ignore[arg-type]
    assert len(cluster.versions()) == 3


def test_job_stopped_during_a_rollout_needs_no_further_step() -> None:
    cluster = deployed()
    cluster.submit(web("2"))
    cluster.stop("web")
    assert cluster.evaluate() is None


def test_rollback_keeps_the_current_replica_count() -> None:
    cluster = deployed()
    cluster.submit(web("2", replicas=6))
    spec = cluster.state.revision(WEB, 1)
    assert spec is not None
    assert (spec.replicas, spec.workload.task.env) == (6, {"V": "1"})
    assert cluster.state.revision(WEB, 7) is None


def test_rollback_after_scale_down_uses_max_unavailable_of_the_current_size() -> None:
    cluster = deployed(8, unavailable_max=2)
    for replicas, room in ((8, 2), (2, 1)):
        cluster.submit(web("2", replicas, unavailable_max=room))
        cluster.settle()
    spec = cluster.state.revision(WEB, None)
    assert spec is not None
    cluster.submit(spec)
    assert cluster.running() == 1
    cluster.settle()
    assert cluster.versions() == {f"{WEB}.0": "1", f"{WEB}.1": "1"}


def test_batch_changed_back_to_a_service_gets_rolling_updates() -> None:
    cluster = deployed()
    cluster.stop()
    cluster.submit(job(kind="batch"))
    spec = cluster.state.revision(WEB, 1)
    assert spec is not None
    assert spec.update == ROLLING


def test_revision_that_an_allocation_has_stays_in_the_history() -> None:
    cluster = RolloutWorld("a1", "a2")
    cluster.submit(web("1"))
    cluster.settle(seconds=2)  # too short to become stable
    for version in range(2, REVISIONS_KEPT + 4):
        cluster.submit(web(str(version)))
    assert len(cluster.state.history(WEB)) == REVISIONS_KEPT + 1  # type: ignore[arg-type]
    assert list(cluster.versions().values()) == ["1"] * 3
    cluster.settle()
    assert set(cluster.versions().values()) == {str(REVISIONS_KEPT + 3)}


@pytest.mark.parametrize("seed", seeds(12, in_ci=3))
def test_any_submission_sequence_converges_within_max_unavailable(seed: int) -> None:
    """Use random sizes, revisions, canaries, drains and restarts. A restored state must make the same decisions."""
    rng = Random(seed)
    replicas, room, canary = rng.randint(2, 9), rng.randint(1, 3), rng.randint(0, 1)
    cluster = deployed(replicas, unavailable_max=room, canary=canary)
    revision = 1
    for _ in range(rng.randint(5, 40)):
        if rng.random() < 0.15:
            revision += 1
            cluster.submit(web(str(revision), replicas, unavailable_max=room, canary=canary))
        if rng.random() < 0.1:
            cluster.cordon("a1", rng.choice(["draining", "ready"]))
        if rng.random() < 0.2:
            cluster.promote()
        else:
            cluster.evaluate()
        assert cluster.running() >= replicas - room
        if rng.random() < 0.2:
            cluster.restart()
        cluster.nodes_act()
        cluster.now_ms += rng.randint(100, 4_000)
    cluster.cordon("a1", "ready")
    cluster.promote()
    cluster.settle(seconds=60 * replicas)
    assert cluster.versions() == {f"{WEB}.{n}": str(revision) for n in range(replicas)}
    assert cluster.rollout().phase == "done"


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"strategy": {"type": "Recreate", "canary": 1}}, "strategy.canary has no meaning with Recreate"),
        (
            {"strategy": {"type": "Recreate", "rollingUpdate": {"maxUnavailable": 1}}},
            "strategy.rollingUpdate has no meaning with Recreate",
        ),
        ({"minReadySeconds": 30, "progressDeadlineSeconds": 30}, "must be greater than minReadySeconds"),
        ({"minReadySeconds": 600}, "progressDeadlineSeconds .600."),
        ({"progressDeadlineSeconds": 4}, "minReadySeconds .5."),
        ({"kind": "batch", "minReadySeconds": 3}, "minReadySeconds has no meaning for a batch"),
        ({"strategy": {"rollingUpdate": {"maxUnavailable": "120%"}}}, "strategy.rollingUpdate.maxUnavailable"),
        ({"gang": True, "strategy": {"rollingUpdate": {"maxSurge": 1}}}, "maxSurge cannot be used with a gang"),
        ({"strategy": {"rollingUpdate": {"maxUnavailable": 0}}}, "maxUnavailable"),
    ],
)
def test_ineffective_strategy_is_rejected(changes: dict[str, Any], said: str) -> None:
    with pytest.raises(JobFileError, match=said):
        resolve_object({"name": "web", "command": ["/bin/true"], **changes})


@pytest.mark.parametrize(("replicas", "canary", "waits_after"), [(4, 1, 1), (4, 4, 3), (2, 5, 1), (1, 1, 0)])
def test_canaries_leave_one_allocation_until_they_are_promoted(replicas: int, canary: int, waits_after: int) -> None:
    file = {"name": "web", "command": ["x"], "replicas": replicas, "strategy": {"canary": canary}}
    assert resolve_object(file).update.canary == waits_after


def test_max_unavailable_defaults_to_a_quarter_but_at_least_one() -> None:
    sizes = {replicas: resolve_object({"name": "w", "command": ["x"], "replicas": replicas}) for replicas in (1, 7, 9)}
    assert {replicas: spec.update.unavailable_max for replicas, spec in sizes.items()} == {1: 1, 7: 1, 9: 2}


def test_restarts_count_exits_since_the_last_change_and_age_outlasts_updates() -> None:
    cluster, allocation = RolloutWorld("a1"), f"{WEB}.0"
    cluster.submit(web("1", 1))
    cluster.settle(seconds=8)
    created_ms = job_detail(cluster.state, WEB).created_ms
    assert 0 < created_ms < cluster.now_ms
    for _ in range(6):  # more than the attempts that an allocation retains
        cluster.ends(allocation, BAD)
        cluster.now_ms += 600_000
        cluster.settle(seconds=8)
    cluster.restart()
    job = job_detail(cluster.state, WEB)
    assert (job.restarts, job.allocations[0].restarts) == (6, 6)
    cluster.submit(web("2", 1))
    cluster.settle(seconds=8)
    job = job_detail(cluster.state, WEB)
    assert (job.restarts, job.created_ms) == (0, created_ms)
