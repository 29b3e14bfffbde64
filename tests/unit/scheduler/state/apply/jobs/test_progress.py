"""The rules for a job as a whole: when a batch job ends, how many allocations it runs, and the order of a service."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from chaos.checkers import CHECKERS
from chaos.simulation.fuzz.oracles.progress import check_progress
from chaos.simulation.fuzz.oracles.restarts import check_restarts
from chaos.simulation.fuzz.workloads.job_fields import batch_rules
from chaos.simulation.mutations import MUTATIONS, resolve_target
from chaos.trace.events import Event, Trace
from scheduler.errors import JobFileError
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.proportions import scaled
from scheduler.model.types import OUT_OF_SERVICE, ContainerStatus, Exit, Taint, TaintEffect
from scheduler.state.apply.jobs import progress
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.jobs.history import REVISIONS_KEPT
from tests.support.scheduler.scheduler_world import BAD, LOST, NODE_FAULT, OK, OOM, STOPPED, SchedulerWorld
from tests.support.scheduler.state_queries import job_detail

JOB = "default/web"
INDEXED = {"completionMode": "Indexed"}
ORDERED = {"kind": "service", "podManagementPolicy": "OrderedReady", "minReadySeconds": 0}
RECREATE = {"kind": "service", "strategy": {"type": "Recreate"}}
ON_DELETE = {"kind": "service", "strategy": {"type": "OnDelete"}, "minReadySeconds": 0}
APART = {"ports": [{"containerPort": 80, "hostPort": 8080}]}


def exited(code: int) -> Exit:
    return Exit(code=code, signal=None, reason="exited", status_known=True)


def on_codes(action: str, *values: int, operator: str = "In") -> dict[str, Any]:
    return {"action": action, "onExitCodes": {"operator": operator, "values": list(values)}}


class Cluster(SchedulerWorld):
    """One job on two nodes, whose changes are kept as a trace."""

    def __init__(self, **fields: Any) -> None:
        self.events: list[Event] = []
        super().__init__("a1", "a2")
        self.file = {"name": "web", "kind": "batch", "command": ["/bin/true"]} | fields
        self.change()

    def apply(self, command: commands.Command) -> Any:
        result = super().apply(command)
        for kind, fields in (*result.changes, *result.traced):
            number = len(self.events) + 1
            self.events.append(Event((1000 + number) << 16, "n1", "x", number, 1.0 + number / 1000, kind, fields))
        return result

    def change(self, **fields: Any) -> None:
        self.file |= fields
        assert not self.submit(resolve_object(self.file)).code

    def ordinals(self, *states: str) -> list[int]:
        return [
            int(allocation.id.rpartition(".")[2])
            for allocation in job_detail(self.state, JOB).allocations
            if allocation.state in states
        ]

    def start(self, after_ms: int = 0) -> list[int]:
        """Let time pass, start what may start, and return the running ordinals."""
        self.now_ms += after_ms
        for command, _ in (
            progress.timers_due(self.state.store, self.now_ms),
            rollout_due(self.state.store, self.now_ms),
        ):
            if command is not None:
                self.apply(command)
        self.schedule()
        for ordinal in self.ordinals("placed"):
            self.runs(f"{JOB}.{ordinal}")
        return self.ordinals("running")

    def end(self, end: Exit, *ordinals: int) -> None:
        for ordinal in ordinals:
            self.ends(f"{JOB}.{ordinal}", end)

    @property
    def versions(self) -> list[int]:
        store = self.state.store
        return store.attempts.version.gather(store.jobs.by_id[JOB].replica_rows).tolist()

    @property
    def waits_for(self) -> str:
        return progress.describe(self.state.store, self.state.store.jobs.by_id[JOB])

    @property
    def result(self) -> tuple[str, str | None]:
        detail = job_detail(self.state, JOB)
        return detail.state, detail.outcome


def test_backoff_limit_counts_for_the_whole_job_and_stops_the_rest() -> None:
    cluster = Cluster(replicas=3, backoffLimit=1)
    cluster.start()
    cluster.end(BAD, 0)
    assert cluster.start(1_000) == [0, 1, 2]
    cluster.end(BAD, 1)
    assert (cluster.result, cluster.ordinals("stopping")) == (("failed", "BackoffLimitExceeded"), [0, 2])
    cluster.end(STOPPED, 0, 2)
    assert cluster.start(60_000) == []
    assert cluster.state.store.jobs.finished
    assert cluster.apply(commands.ScaleJob("default", "web", 5, "scale", cluster.now_ms)).code == "bad-job-change"
    cluster.apply(commands.RestartJob("default", "web", "again", cluster.now_ms))
    assert (cluster.start(), cluster.result) == ([0, 1, 2], ("running", None))


def test_containers_that_restart_in_place_share_the_backoff_limit() -> None:
    cluster = Cluster(replicas=2, backoffLimit=2, containers=[{"name": "other", "command": ["/bin/true"]}])
    cluster.start()
    for sequence, (ordinal, failures) in enumerate([(0, 1), (0, 1), (1, 1), (1, 2)], start=100):
        assert cluster.result[1] is None
        shown = cluster.formatted(f"{JOB}.{ordinal}")
        container = ContainerStatus("other", "waiting", False, 0, failures, failures, 1, BAD)
        status = commands.AllocationStatus(
            shown.id, shown.epoch, sequence, "running", 1, "/a", None, containers=(container,)
        )
        incarnation = cluster.state.registration(shown.node).incarnation
        cluster.apply(commands.ReportStatus(shown.node, incarnation, (status,), cluster.now_ms))
    assert cluster.result == ("failed", "BackoffLimitExceeded")


@pytest.mark.parametrize(("reason", "outcome"), [("exited", "PodFailurePolicy"), ("stopped", None)])
def test_failure_policy_sees_every_failed_container(reason: str, outcome: str | None) -> None:
    policy = {"rules": [on_codes("FailJob", 78)]}
    cluster = Cluster(podFailurePolicy=policy, containers=[{"name": "other", "command": ["/bin/true"]}])
    cluster.start()
    shown = cluster.formatted(f"{JOB}.0")
    other = ContainerStatus("other", "exited", False, 0, 0, 0, 0, Exit(78, None, reason, True))
    status = commands.AllocationStatus(shown.id, shown.epoch, 100, "exited", 1, "/a", exited(1), containers=(other,))
    incarnation = cluster.state.registration(shown.node).incarnation
    cluster.apply(commands.ReportStatus(shown.node, incarnation, (status,), cluster.now_ms))
    assert cluster.result[1] == outcome


@pytest.mark.parametrize(("fields", "running"), [({}, []), ({"backoffLimit": 1}, [0])])
def test_never_replaces_a_failed_attempt_only_with_a_backoff_limit(fields: dict[str, int], running: list[int]) -> None:
    cluster = Cluster(restartPolicy="Never", **fields)
    cluster.start()
    cluster.end(BAD, 0)
    assert cluster.start(1_000) == running


def test_parallelism_limits_the_active_allocations_and_changes_in_place() -> None:
    cluster = Cluster(replicas=7, parallelism=3)
    assert (cluster.start(), cluster.result) == ([0, 1, 2], ("running", None))
    cluster.end(OK, 2)
    cluster.end(BAD, 0)
    assert cluster.start() == [1, 3], "an allocation in backoff keeps its place"
    cluster.change(parallelism=1)
    cluster.end(STOPPED, *cluster.ordinals("stopping"))
    assert cluster.start(1_000) == [0]
    cluster.change(parallelism=None)
    assert cluster.start() == [0, 1, 3, 4, 5, 6]
    cluster.end(OK, *cluster.ordinals("running"))
    assert cluster.result == ("complete", None)


def test_dependent_job_waits_for_the_last_completion_of_a_second_run() -> None:
    cluster = Cluster(replicas=2, parallelism=1)
    for ordinal in (0, 1):
        cluster.start()
        cluster.end(OK, ordinal)
    cluster.change(env={"RUN": "2"})
    cluster.submit(resolve_object({"name": "next", "command": ["/bin/true"], "depends_on": ["web"]}))
    for ordinal in (0, 1):
        assert cluster.start() == [ordinal]
        assert cluster.state.store.jobs.by_id["default/next"].status.awaited
        cluster.end(OK, ordinal)
    assert not cluster.state.store.jobs.by_id["default/next"].status.awaited


@pytest.mark.parametrize(
    ("limit", "result"), [(2, ("complete", "CompletionsReached")), (1, ("failed", "BackoffLimitExceeded"))]
)
def test_work_queue_starts_nothing_after_a_success(limit: int, result: tuple[str, str]) -> None:
    cluster = Cluster(replicas=3, work_queue=True, backoffLimit=limit)
    cluster.start()
    cluster.end(BAD, 2)
    cluster.end(OK, 0)
    assert (cluster.start(60_000), cluster.result) == ([1], ("running", None))
    cluster.end(BAD, 1)
    assert (cluster.start(60_000), cluster.result) == ([], result)


def test_work_queue_does_not_wait_for_a_worker_on_a_lost_node() -> None:
    cluster = Cluster(replicas=2, work_queue=True)
    cluster.start()
    cluster.end(OK, 0)
    cluster.lose(cluster.formatted(f"{JOB}.1").node)
    assert cluster.result == ("complete", "CompletionsReached")


def test_timeout_covers_all_attempts_and_begins_when_dependencies_are_met() -> None:
    cluster = Cluster(job_timeout_seconds=10, depends_on=["first"])
    assert cluster.start(60_000) == []
    cluster.submit(resolve_object({"name": "first", "kind": "batch", "replicas": 0, "command": ["/bin/true"]}))
    cluster.start(4_000)
    cluster.end(BAD, 0)
    assert cluster.start(5_999) == [0]
    assert (cluster.start(1), cluster.result) == ([], ("failed", "DeadlineExceeded"))
    assert not cluster.state.store.jobs.timers


def test_job_that_finishes_in_time_stays_complete() -> None:
    cluster = Cluster(job_timeout_seconds=10)
    cluster.start()
    cluster.end(OK, 0)
    assert (cluster.start(60_000), cluster.result) == ([], ("complete", None))


def test_each_scheduled_run_has_its_own_limits() -> None:
    cluster = Cluster(replicas=2, parallelism=1, backoffLimit=0, schedule="* * * * *")
    for _ in range(2):
        cluster.now_ms += 60_000
        cluster.apply(commands.StartRuns((commands.Run(JOB, 1, cluster.now_ms),), cluster.now_ms))
        assert cluster.start() == [0]
        cluster.end(BAD, 0)
        assert (cluster.start(5_000), cluster.result) == ([], ("scheduled", "BackoffLimitExceeded"))


def test_failed_index_lets_the_others_go_on_until_too_many_have_failed() -> None:
    policy = {"rules": [on_codes("FailIndex", 42)]}
    fields = {"backoffLimitPerIndex": 1, "maxFailedIndexes": 1, "podFailurePolicy": policy}
    cluster = Cluster(replicas=4, parallelism=2, **INDEXED, **fields)
    cluster.start()
    cluster.end(exited(42), 0)
    cluster.end(BAD, 1)
    assert (cluster.start(1_000), cluster.result) == ([1, 2], ("degraded", None))
    cluster.end(BAD, 1)
    assert cluster.result == ("failed", "MaxFailedIndexesExceeded")


@pytest.mark.parametrize(
    ("end", "outcome"), [(exited(3), None), (exited(1), "BackoffLimitExceeded"), (OOM, "PodFailurePolicy")]
)
def test_first_matching_failure_rule_applies(end: Exit, outcome: str | None) -> None:
    rules = [
        on_codes("Ignore", 3),
        on_codes("FailJob", 137),
        on_codes("Count", 1),
        on_codes("FailJob", 9, operator="NotIn"),
    ]
    cluster = Cluster(backoffLimit=0, podFailurePolicy={"rules": rules})
    cluster.start()
    cluster.end(end, 0)
    assert (cluster.start(1_000), cluster.result[1]) == ([] if outcome else [0], outcome)


def test_success_policy_completes_the_job_once_the_others_have_stopped() -> None:
    cluster = Cluster(
        replicas=4, **INDEXED, successPolicy={"rules": [{"succeededIndexes": "0,2-3", "succeededCount": 2}]}
    )
    cluster.start()
    cluster.end(OK, 1, 2)
    assert cluster.result == ("running", None)
    cluster.end(OK, 3)
    assert cluster.result == ("stopping", "SuccessPolicy")
    cluster.end(STOPPED, 0)
    assert cluster.result == ("complete", "SuccessPolicy")


def test_ordered_service_starts_in_ascending_order_and_updates_and_shrinks_in_reverse() -> None:
    cluster = Cluster(replicas=3, **ORDERED | {"minReadySeconds": 2})
    assert [cluster.start(wait_ms) for wait_ms in (0, 1_999, 1)] == [[0], [0], [0, 1]]
    cluster.end(BAD, 0)
    assert cluster.start(5_000) == [0, 1], "every earlier allocation must be ready"
    assert cluster.start(2_000) == [0, 1, 2]
    cluster.change(env={"VERSION": "2"})
    assert cluster.ordinals("stopping") == [2]
    cluster.change(env={}, replicas=0)
    for ordinal in (2, 1, 0):
        assert cluster.ordinals("stopping") == [ordinal]
        cluster.end(STOPPED, ordinal)
    cluster.change(replicas=3)
    assert cluster.start() == [0]


def ordered_cluster(replicas: int, **fields: Any) -> Cluster:
    cluster = Cluster(replicas=replicas, **ORDERED | fields)
    for _ in range(replicas):
        cluster.start()
    return cluster


def test_ordered_replacement_waits_for_earlier_allocations_but_a_restart_does_not() -> None:
    cluster = ordered_cluster(3)
    cluster.change(env={"VERSION": "2"})
    cluster.end(BAD, 0, 1)
    cluster.end(STOPPED, 2)
    cluster.now_ms += 1_000  # the backoff
    cluster.schedule()
    assert cluster.ordinals("placed") == [0, 1]
    assert "1 of 3 allocations wait for the earlier ones" in cluster.waits_for
    assert [cluster.start(), cluster.start()] == [[0, 1], [0, 1, 2]]


def test_ordered_service_that_was_stopped_starts_in_order_again() -> None:
    cluster = ordered_cluster(2)
    cluster.end(BAD, 1)
    cluster.apply(commands.StopJob("default", "web", "stop", cluster.now_ms))
    cluster.end(STOPPED, 0)
    cluster.change()
    assert cluster.start(60_000) == [0]


def test_ordered_scale_down_waits_for_the_remaining_allocations_and_an_update_for_the_scale_down() -> None:
    cluster = ordered_cluster(4)
    cluster.end(BAD, 0)
    cluster.change(replicas=2)
    assert cluster.ordinals("stopping") == []
    assert "surplus allocation stops once" in cluster.waits_for
    cluster.start(1_000)
    cluster.change(env={"VERSION": "2"})
    for ordinal in (3, 2, 1):
        cluster.start()
        assert cluster.ordinals("stopping") == [ordinal]
        cluster.end(STOPPED, ordinal)


def test_ordered_update_replaces_only_the_first_allocation_that_is_not_ready() -> None:
    cluster = ordered_cluster(3)
    cluster.end(BAD, 0, 1, 2)
    cluster.now_ms += 1_000
    cluster.schedule()
    cluster.change(env={"VERSION": "2"})
    assert (cluster.ordinals("stopping"), cluster.ordinals("placed")) == ([0], [1, 2])


def test_ordered_scale_down_waits_for_a_lost_node_until_it_returns() -> None:
    cluster = ordered_cluster(2, on_disconnect="keep", **APART)
    cluster.change(replicas=0)
    cluster.lose(node := cluster.formatted(f"{JOB}.1").node)
    assert cluster.ordinals("running") == [0]
    cluster.register(node)
    cluster.end(LOST, 1)
    assert cluster.ordinals("stopping") == [0]


def test_ordered_service_replaces_an_allocation_on_a_lost_node_without_waiting() -> None:
    cluster = ordered_cluster(2, **APART)
    cluster.end(BAD, 0)
    cluster.lose(cluster.formatted(f"{JOB}.1").node)
    assert 1 in cluster.state.store.jobs.by_id[JOB].pending


@pytest.mark.parametrize("kind", [{"kind": "service", "replicas": 2}, {"kind": "system"}])
def test_recreate_starts_nothing_until_all_old_attempts_have_exited(kind: dict[str, Any]) -> None:
    cluster = Cluster(**RECREATE | kind)
    cluster.start()
    cluster.change(env={"VERSION": "2"})
    cluster.end(STOPPED, 0)
    assert (cluster.start(), cluster.result[0]) == ([], "starting")
    assert "(Recreate)" in cluster.waits_for
    cluster.end(STOPPED, 1)
    assert cluster.start() == [0, 1]


@pytest.mark.parametrize(("policy", "running"), [("replace", [0]), ("keep", [])])
def test_recreate_waits_for_a_surplus_attempt_on_a_lost_node_only_with_keep(policy: str, running: list[int]) -> None:
    cluster = Cluster(replicas=2, on_disconnect=policy, **RECREATE | APART)
    cluster.start()
    cluster.change(env={"VERSION": "2"}, replicas=1)
    cluster.end(STOPPED, 0)
    assert cluster.start() == []
    cluster.lose(node := cluster.formatted(f"{JOB}.1").node)
    assert cluster.start() == running
    cluster.register(node)
    cluster.end(LOST, 1)
    assert cluster.start() == [0]


def test_recreate_stops_waiting_for_a_lost_node_that_is_out_of_service() -> None:
    cluster = Cluster(replicas=2, on_disconnect="keep", **RECREATE | APART)
    cluster.start()
    cluster.change(env={"VERSION": "2"}, replicas=1)
    cluster.end(STOPPED, 0)
    cluster.lose(node := cluster.formatted(f"{JOB}.1").node)
    assert cluster.start() == []
    taint = Taint(OUT_OF_SERVICE, "", TaintEffect.NO_EXECUTE)
    cluster.apply(commands.SetNodeTaints(node, (taint,), (), cluster.now_ms))
    assert cluster.start() == [0]


def test_on_delete_uses_a_change_only_for_new_allocations_until_a_restart() -> None:
    cluster = Cluster(replicas=2, **ON_DELETE)
    cluster.start()
    cluster.change(env={"VERSION": "2"}, replicas=3)
    assert (cluster.start(), cluster.versions) == ([0, 1, 2], [1, 1, 2])
    assert "2 of 3 allocations keep an earlier revision" in explain(cluster.state, JOB, cluster.now_ms).reason
    cluster.apply(commands.RestartJob("default", "web", "again", cluster.now_ms))
    for ordinal in range(3):
        cluster.start()
        assert cluster.ordinals("stopping") == [ordinal]
        cluster.end(STOPPED, ordinal)
        cluster.start()
    assert cluster.versions == [3, 3, 3]


@pytest.mark.parametrize("change", [{"env": {"VERSION": "2"}}, {"resources": {"requests": {"cpu": "7m"}}}])
def test_on_delete_restart_keeps_its_revision(change: dict[str, Any]) -> None:
    cluster = Cluster(**ON_DELETE)
    cluster.start()
    cluster.change(**change)
    cluster.end(BAD, 0)
    assert (cluster.start(), cluster.start(1_000), cluster.versions) == ([], [0], [1])


def test_on_delete_keeps_a_revision_in_the_history_while_it_runs() -> None:
    cluster = Cluster(**ON_DELETE)
    cluster.start()
    for version in range(REVISIONS_KEPT + 3):
        cluster.change(env={"VERSION": str(version)})
    assert (cluster.start(), cluster.versions) == ([0], [1])


def test_leaving_on_delete_rolls_the_change_out_and_returning_to_it_ends_the_rollout() -> None:
    cluster = Cluster(replicas=2, **ON_DELETE)
    cluster.start()
    cluster.change(env={"VERSION": "2"})
    cluster.change(strategy={"type": "RollingUpdate"})
    assert cluster.start() == [1]
    cluster.change(strategy={"type": "OnDelete"})
    cluster.end(STOPPED, 0)
    assert (cluster.start(), cluster.start(), cluster.versions) == ([0, 1], [0, 1], [4, 1])


@pytest.mark.parametrize(("kind", "unavailable_max"), [("service", 2), ("system", 3)])
def test_percentage_of_unavailable_allocations_rounds_up_only_in_a_system_job(kind: str, unavailable_max: int) -> None:
    file = {
        "name": "web",
        "kind": kind,
        "command": ["/bin/true"],
        "strategy": {"rollingUpdate": {"maxUnavailable": "25%"}},
    }
    assert scaled(resolve_object(file), 10).update.unavailable_max == unavailable_max


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"kind": "service", "parallelism": 1}, "parallelism"),
        ({"kind": "service", **INDEXED}, "completionMode"),
        ({"parallelism": 0}, "parallelism"),
        ({"parallelism": 1, "gang": True}, "parallelism"),
        ({"parallelism": 1, "consistency": "available"}, "parallelism"),
        ({"work_queue": True, **INDEXED}, "work_queue"),
        ({"backoffLimitPerIndex": 1}, "backoffLimitPerIndex"),
        ({"backoffLimitPerIndex": 1, "restartPolicy": "OnFailure", **INDEXED}, "restartPolicy"),
        ({"maxFailedIndexes": 1, **INDEXED}, "maxFailedIndexes"),
        ({"podFailurePolicy": {"rules": [{"action": "Count"}]}}, "podFailurePolicy.rules[0]"),
        ({"podFailurePolicy": {"rules": [on_codes("FailIndex", 1)]}}, "podFailurePolicy.rules[0].action"),
        (
            {"podFailurePolicy": {"rules": [{"action": "Count", "onPodConditions": [{"type": "DisruptionTarget"}]}]}},
            "podFailurePolicy.rules[0].action",
        ),
        (
            {"successPolicy": {"rules": [{"succeededIndexes": "1"}]}, **INDEXED},
            "successPolicy.rules[0].succeededIndexes",
        ),
        ({"successPolicy": {"rules": [{"succeededCount": 2}]}, **INDEXED}, "successPolicy.rules[0].succeededCount"),
        ({"podManagementPolicy": "OrderedReady"}, "podManagementPolicy"),
        (ON_DELETE | {"gang": True}, "strategy.type"),
        (ON_DELETE | {"consistency": "available"}, "strategy.type"),
        (ON_DELETE | {"strategy": {"type": "OnDelete", "canary": 1}}, "strategy.canary"),
        (ORDERED | {"strategy": {"rollingUpdate": {"maxSurge": 1}}}, "podManagementPolicy"),
    ],
)
def test_rule_that_cannot_be_honoured_is_refused_by_name(fields: dict[str, Any], named: str) -> None:
    with pytest.raises(JobFileError) as error:
        Cluster(**fields)
    assert error.value.details["field"] == named


def random_history(seed: int) -> str:
    """Return the first problem in a history of exits, losses and changes. A restored state must always be equal."""
    rng = Random(seed)
    in_pairs = {"minReadySeconds": rng.randint(0, 1), "strategy": {"rollingUpdate": {"maxUnavailable": 2}}}
    services = (ORDERED | in_pairs, RECREATE, ORDERED | ON_DELETE, ORDERED | RECREATE)
    rules = services[seed // 2 % len(services)] if seed % 2 == 0 else batch_rules(rng)
    cluster = Cluster(
        replicas=rng.choice((3, 5, 40)), resources={"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}}, **rules
    )
    for step in range(25):
        chance = rng.random()
        if chance < 0.1:
            cluster.change(replicas=rng.choice((1, 4, 40)))
        elif chance < 0.15:
            cluster.change(env={"STEP": str(step)})
        elif chance < 0.2 and "parallelism" in rules:
            cluster.change(parallelism=rng.choice((None, 1, 3)))
        elif chance < 0.25:
            cluster.lose("a1")
            cluster.schedule()
            cluster.register("a1")
            cluster.end(LOST, *cluster.ordinals("unknown"))
        elif running := cluster.ordinals("running"):
            cluster.end(rng.choice((OK, OK, OK, BAD, exited(2), NODE_FAULT)), rng.choice(running))
        cluster.end(STOPPED, *cluster.ordinals("stopping")[rng.randint(0, 1) :])
        cluster.start(rng.choice((0, 1_000, 3_000)))
        state, restored = cluster.state, FSM()
        restored.restore(state.index, state.term, state.freeze().chunks())
        assert (job_detail(restored, JOB).counts.waiting, restored.store.jobs.timers) == (
            job_detail(state, JOB).counts.waiting,
            state.store.jobs.timers,
        )
        if problem := check_progress(state, cluster.now_ms) or check_restarts(state):
            return problem
    findings = (CHECKERS[name](Trace(cluster.events)) for name in ("batch-limits", "start-order"))
    return next((finding.detail for finding in findings if finding.ok is False), "")


@pytest.mark.slow
def test_random_histories_keep_the_rules() -> None:
    assert [problem for seed in range(16) if (problem := random_history(seed))] == []


@pytest.mark.parametrize(
    ("rule", "problem"), [("_follow_batch", "parallelism allows"), ("_start_in_order", "does not start")]
)
def test_oracle_detects_a_job_that_is_stuck(monkeypatch: pytest.MonkeyPatch, rule: str, problem: str) -> None:
    monkeypatch.setattr(progress, rule, lambda *_: [])
    assert any(problem in random_history(seed) for seed in range(12))


@pytest.mark.parametrize(
    ("name", "problem"), [("replacement-order-ignored", "was replaced while"), ("recreate-overlaps", "had exited")]
)
def test_checker_detects_an_early_replacement(monkeypatch: pytest.MonkeyPatch, name: str, problem: str) -> None:
    monkeypatch.setattr(*resolve_target(MUTATIONS[name]), MUTATIONS[name].replacement)
    in_pairs = {"strategy": {"rollingUpdate": {"maxUnavailable": 2}}}
    cluster = Cluster(replicas=2, **RECREATE if name == "recreate-overlaps" else ORDERED | in_pairs)
    cluster.start()
    cluster.start()
    cluster.change(env={"VERSION": "2"})
    cluster.end(STOPPED, 1)
    if name != "recreate-overlaps":
        cluster.end(STOPPED, 0)
    cluster.start()
    assert problem in CHECKERS["start-order"](Trace(cluster.events)).detail
