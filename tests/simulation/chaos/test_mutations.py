"""In simulated clusters, each mutation is caught by its checker, and the same seed is clean without it.

This covers a sample, most of it only in `make soak`. In CI, forged traces show that each checker can fail.
To run the whole campaign: ``python -m tools.mutation_score --docs docs/reference/mutations.md``.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from chaos.checkers import CHECKERS
from chaos.faults.steps import Step
from chaos.scenario.schema import parse_scenario
from chaos.simulation.fuzz.campaign import without_gc
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.knobs import HOLD_CAPS, KNOBS, LARGE_CLUSTER, draw_knobs, draw_large_cluster, override_knobs
from chaos.simulation.fuzz.plan import AutoscaledLoad, Plan, draw_applications, draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.seeds import plan_of_seed
from chaos.simulation.fuzz.workloads.full_cluster import with_equal_nodes
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.fuzz.workloads.job_fields import CONFIG_VARIABLE
from chaos.simulation.fuzz.workloads.migrations import job_file
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.profile import draw_profile
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace
from raft.core import quorum
from scheduler.controllers.worker import SchedulingService
from scheduler.model.pins import NO_PINS
from scheduler.model.types import ResolvedJob
from scheduler.replication import proposals
from scheduler.state.apply.jobs import pinning
from scheduler.state.apply.placement import plan_apply
from scheduler.state.store import StateStore
from tests.support.budget import sample
from tools.mutation_score import Detection, MutationScore, markdown, run_until_caught

QUICK = (
    "no-pre-vote",
    "elect-after-reset",
    "vote-by-log-length",
    "commit-earlier-term-by-count",
    "ack-before-sync",
    "apply-twice",
    "capacity-freed-at-stop",
    "quota-not-rechecked",
    "non-member-served",
    "truncate-committed",
    "renewal-without-quorum-round",
    "addresses-not-adopted",
    "provisional-address-freed",
    "migration-succeeds-at-commit",
    "abort-stops-source",
    "unready-endpoint-published",
    "ended-endpoint-kept",
    "reused-address-not-urgent",
    "partial-catalog-not-withdrawn",
    "fenced-endpoint-last-known",
    "virtual-ip-not-from-state",
    "failure-recorded-as-complete",
    "priority-forgotten",
    "backoff-limit-ignored",
    "start-order-ignored",
    "recreate-overlaps",
    "numa-memory-uncounted",
)
SEEDS_MAX = 60
"""More than any of them needs according to docs/reference/mutations.md."""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", sample(QUICK, in_ci=["no-pre-vote"]))
@pytest.mark.slow
def test_mutation_is_caught_by_its_checker_and_seed_is_clean_without_it(name: str) -> None:
    found = run_until_caught(MUTATIONS[name], 0, runner, SEEDS_MAX)
    assert found.seed is not None, f"{SEEDS_MAX} seeds did not show {MUTATIONS[name].checker}"
    assert found.clean


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_unregistered_minority_quorum_bug_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "majority", lambda voters: max(1, voters // 2))
    # In seed 0, two diverged states each have such a "majority", so leadership is transferred back and forth forever.
    assert {"elected-by-quorum", "commit-by-quorum", "election-safety"} & _violated(range(2, SEEDS_MAX))


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_plan_without_pod_affinity_recheck_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan_apply, "check_constraints", lambda store, job, node: None)
    assert "affinity-rules" in _violated(range(5_017, 5_017 + SEEDS_MAX))


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_lease_read_after_transfer_is_caught() -> None:
    plans = {seed: draw_plan(seed) for seed in range(1_000, 1_300)}
    cut_off = [
        seed for seed, plan in plans.items() if any(fault.fault == "interrupt-transfer" for fault in plan.faults)
    ]
    may_read = [seed for seed in cut_off if plans[seed].profile.raft.read_lease_ms]
    assert "no-stale-read" in _violated(may_read, "lease-read-after-transfer")


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_overwrite_that_is_repeated_after_an_unknown_outcome_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "is_repeatable", lambda command: True)
    saved = Path(__file__).parents[1] / "seeds" / "soak" / "overwrite-applied-twice.json"
    plan = msgspec.json.decode(saved.read_bytes(), type=Plan)
    # The bug needs a write within a short window. Any change of a format shifts a run's timing, so try several seeds.
    steps = tuple((at_ms, "put") for at_ms in range(1_200, 13_000, 200))
    writers = tuple(replace(resource, steps=steps) for resource in plan.resources if resource.resource != "volume")
    profiles = (replace(plan.profile, seed=seed) for seed in range(83_550, 83_550 + 2 * SEEDS_MAX))
    with runner() as run:
        results = (run(replace(plan, load=(), resources=writers, profile=profile), False) for profile in profiles)
        failures = next((result.failures for result in results if result.failures), ())
    assert {failure.checker for failure in failures} == {"resources-readable"}


@pytest.mark.slow
def test_application_that_takes_over_a_foreign_object_is_caught() -> None:
    seeds = [seed for seed in range(100) if draw_applications(draw_profile(seed))]
    assert "application-ownership" in _violated(seeds, "foreign-object-taken-over")


@pytest.mark.soak
def test_forged_envelope_is_caught_if_relays_are_trusted() -> None:
    seed = next(seed for seed in range(100) if draw_plan(seed).profile.topology != "star")
    assert "relayed-by-members" in _violated([seed], "relay-trusted")


def _violated(seeds: Iterable[int], *breaks: str) -> set[str]:
    """Return the violated invariants of the first seed that violates any."""
    with runner(breaks) as run:
        for seed in seeds:
            plan = draw_plan(seed, "direct", available=False)
            failures = without_gc(lambda plan=plan: run(plan, False)).failures
            if failures:
                return {failure.checker for failure in failures}
    return set()


def test_docs_table_shows_missed_mutations_and_keeps_other_rows() -> None:
    caught = MutationScore(
        "a",
        "x",
        "why",
        (Detection(0, 4, 5, clean=True), Detection(1, 1, 1, clean=True), Detection(2, 9, 8, clean=True)),
    )
    missed = MutationScore("b", "y", "why", (Detection(0, None, 500), Detection(1, 1, 1, clean=True)))
    dirty = MutationScore("c", "z", "why", (Detection(0, 4, 5, clean=False),))
    before = (
        "| `double-vote` | old | `x` | 3 | 1 |\n| `no-such-break` | old | `x` | 3 | 1 |\n| `a` | old | `x` | 3 | 1 |"
    )
    assert markdown([caught, missed, dirty], before).splitlines()[2:] == [
        "| `a` | why | `x` | 5 | 3 |",
        "| `b` | why | `y` | not always caught | 2 |",
        "| `c` | why | `z` | not always caught | 1 |",
        "| `double-vote` | old | `x` | 3 | 1 |",
    ]


def test_some_seeds_lower_each_limit_of_a_large_cluster() -> None:
    seeds = [seed for seed in range(60) if plan_of_seed(seed).acts_large]
    lowered = {(knob.module, knob.name) for seed in seeds for knob in draw_large_cluster(seed)}
    assert lowered == {(knob.module, knob.name) for knob in (*LARGE_CLUSTER, *HOLD_CAPS)}
    for knob in (*LARGE_CLUSTER, *HOLD_CAPS):
        assert max(knob.values) < getattr(importlib.import_module(knob.module), knob.name)


def test_some_seeds_shrink_limits_and_restore_them() -> None:
    before = [getattr(importlib.import_module(knob.module), knob.name) for knob in KNOBS]
    seen = {knob for seed in range(40) for knob in draw_knobs(seed)}
    assert seen == set(KNOBS)
    seed = next(seed for seed in range(40) if KNOBS[0] in draw_knobs(seed))
    with override_knobs(seed):
        assert getattr(importlib.import_module(KNOBS[0].module), KNOBS[0].name) == draw_knobs(seed)[KNOBS[0]]
    assert [getattr(importlib.import_module(knob.module), knob.name) for knob in KNOBS] == before


@pytest.mark.soak
def test_partial_submission_and_read_ahead_of_the_log_are_caught() -> None:
    """The bugs are independent, so one run shows both."""
    plans = (draw_plan(seed, available=False) for seed in range(1_000))
    suitable = (
        plan.seed for plan in plans
        if not plan.settings and sum(transaction.conflicts for transaction in plan.transactions) >= 3
        and sum(transaction.read_ahead_ms > 0 and not transaction.conflicts for transaction in plan.transactions) >= 3
    )  # fmt: skip
    assert {"atomic-submission", "repeatable-reads"} <= _violated(suitable, "partial-submission", "read-ahead-of-log")


@pytest.mark.soak
def test_forgotten_lease_bound_is_caught_when_a_node_is_cut_off_as_the_leader_dies() -> None:
    plan = draw_plan(65, "direct", available=False)  # its elections are much shorter than its leases
    assert plan.profile.lease.scaled
    faults = (step_on("isolate", 8_000, 12_000, ("a1",)), step_on("kill", 8_000, 3_000, ("leader",)))
    for breaks, expected in (((), set()), (("lease-bound-forgotten",), {"no-early-node-loss"})):
        with runner(breaks) as run:
            violated = {failure.checker for failure in run(replace(plan, faults=faults), False).failures}
        # Depending on the timing, an early loss also lets two processes overlap.
        assert violated - ({"at-most-one-process"} if breaks else set()) == expected


@pytest.mark.soak
def test_waiting_job_that_takes_the_place_of_a_rebooted_database_is_caught() -> None:
    plan = draw_plan(5, "direct", available=False)
    job = {
        "kind": "service",
        "command": ["/bin/sim-run", "forever", "0"],
        "resources": {"requests": {"cpu": "500m"}},
        "nodeSelector": {"skerry/node": "a1"},
        "tolerations": [{"operator": "Exists"}],
        "pool": "all",
        "replicas": 1,
        "priority": 0,
        "on_disconnect": "keep",
        "terminationGracePeriodSeconds": 0,
    }
    volume = {"volumes": [{"name": "v", "local": {"name": "db"}}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    load = (
        Call(3_000, "submit", "db", "db.1", "n1", job=job | volume | {"name": "db"}),
        Call(5_000, "submit", "web", "web.1", "n1", job=job | {"name": "web", "replicas": 20}),
    )
    plan = replace(plan, load=load, faults=(step_on("power-agent", 8_000, 1_000, ("a1",)),))
    for breaks, expected in (((), set()), (("placeholders-not-charged",), {"place-kept"})):
        with runner(breaks) as run:
            failures = run(plan, False).failures
        assert {failure.checker for failure in failures} == expected, failures


def _submit(at_ms: int, job: str, cpu: int, node: str = "a1", **fields: object) -> Call:
    file = {
        "name": job,
        "command": ["/bin/sim-run", "forever", "0", "ignores"],
        "resources": {"requests": {"cpu": f"{cpu}m"}},
        "nodeSelector": {"skerry/node": node},
        "priority": 0,
        "on_disconnect": "keep",
        "terminationGracePeriodSeconds": 2,
        **(fields if "kind" in fields else {"kind": "service", "replicas": 1, **fields}),
    }
    return Call(at_ms, "submit", job, f"{job}.{at_ms}", "n1", job=file)


SHRINKS_AND_GROWS = (
    _submit(3_000, "web", 300, replicas=3),
    _submit(5_000, "web", 300),
    _submit(9_000, "web", 1_500),
    _submit(9_500, "later", 1_000),
)
UPDATES = {
    "growth-not-reserved": SHRINKS_AND_GROWS,
    "placeholders-never-trimmed": SHRINKS_AND_GROWS,
    "system-job-leaves-first": (
        _submit(3_000, "full", 1_500, "a2"),
        _submit(3_000, "web", 1_000, kind="system"),
        _submit(9_000, "web", 1_000, "a2", kind="system"),
        Call(18_000, "stop", "full", "full.stop", "n1"),
    ),
}


@pytest.mark.parametrize("name", UPDATES)
@pytest.mark.slow
def test_update_that_reserves_too_little_or_too_much_is_caught(name: str) -> None:
    load = (*UPDATES[name], Call(20_000, "read", "web", "web.read", "n1"))
    drawn = draw_plan(5, "direct", available=False)
    plan = Plan(with_equal_nodes(drawn.profile, len(drawn.profile.agents)), (), load, drawn.core, drawn.rest)
    for breaks, expected in (((), set()), ((name,), {MUTATIONS[name].checker})):
        with runner(breaks) as run:
            failures = run(plan, False).failures
        assert {failure.checker for failure in failures} - ({"full-recovery"} if breaks else set()) == expected, (
            failures
        )


@pytest.mark.slow
def test_replacement_that_starts_out_of_order_is_caught() -> None:
    """Random seeds rarely replace two ordered allocations at once."""
    job = {
        "name": "db",
        "kind": "service",
        "command": ["/bin/sim-run", "forever", "0", "unhealthy=0-500"],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1},
        "resources": {"requests": {"cpu": "50m"}},
        "replicas": 3,
        "priority": 0,
        "on_disconnect": "replace",
        "terminationGracePeriodSeconds": 0,
        "podManagementPolicy": "OrderedReady",
        "minReadySeconds": 0,
        "strategy": {"rollingUpdate": {"maxUnavailable": 2}},
    }
    load = (
        Call(3_000, "submit", "db", "db.1", "n1", job=job),
        Call(9_000, "submit", "db", "db.2", "n1", job=job | {"env": {"VERSION": "2"}}),
        Call(13_000, "read", "db", "db.3", "n1"),  # after the last call, the run takes down the nodes outside its core
    )
    drawn = draw_plan(5, "direct", available=False)
    plan = Plan(drawn.profile, (), load, drawn.core, drawn.rest)
    for breaks, expected in (((), set()), (("replacement-order-ignored",), {"start-order"})):
        with runner(breaks) as run:
            failures = run(plan, False).failures
        assert {failure.checker for failure in failures} == expected, failures


@pytest.mark.slow
def test_recreated_volume_is_caught_when_its_node_is_wiped() -> None:
    plan = draw_plan(5, "direct", available=False)  # its jobs share a local volume
    wipes = tuple(step_on("wipe-agent", 9_128, 1_000, (name,)) for name in plan.profile.agent_names)
    with runner(("missing-volume-recreated",)) as run:
        assert {failure.checker for failure in run(replace(plan, faults=wipes), False).failures} == {"local-volumes"}


def _restart_keeps_pins(store: StateStore, spec: ResolvedJob, pin: Any = pinning.with_current_pins) -> ResolvedJob:
    return spec if spec.pins != NO_PINS else pin(store, spec)


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_restart_that_keeps_the_old_config_map_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pinning, "with_current_pins", _restart_keeps_pins)
    plans = (draw_plan(seed) for seed in range(300))
    suitable = (plan.seed for plan in plans if any(CONFIG_VARIABLE in call.job.get("env", {}) for call in plan.load))
    assert _violated(suitable) == {"revisions"}


@pytest.mark.slow
def test_leader_that_stays_on_a_full_disk_is_caught(tmp_path: Path) -> None:
    text = """
        duration = "6s"
        settings.raft.snapshot_entries = 16
        cluster = { replicas = 3, agents = 1 }
        load = { rate = "12/s", jobs = 4, replicas = 1 }
        at = [{ t = "100ms", for = "5800ms", fault = "full-disk", target = "leader" }]
    """
    for breaks, ok in (([], True), (["full-leader-stays"], False)):
        run_scenario(parse_scenario(f'name = "full"\nbreaks = {breaks}\n{text}', "full.toml"), out=tmp_path / str(ok))
        assert CHECKERS["full-leader-hands-over"](read_trace(tmp_path / str(ok))).ok is ok


def _assert_caught_only_with(name: str, text: str, tmp_path: Path) -> None:
    for breaks, ok in (([name], False), ([], True)):
        run_scenario(parse_scenario(f'name = "test"\nbreaks = {breaks}\n{text}', "test.toml"), out=tmp_path / str(ok))
        assert CHECKERS[MUTATIONS[name].checker](read_trace(tmp_path / str(ok))).ok is ok


@pytest.mark.slow
def test_follower_read_without_a_round_is_caught_in_a_minority_of_five(tmp_path: Path) -> None:
    # Slow clocks keep the old leader and its follower in their term until the majority has committed a write.
    text = """
        duration = "4s"
        cluster = { replicas = 5 }
        load = { rate = "20/s", reads = "40/s", jobs = 2 }
        at = [
            { t = "200ms", for = "3s", fault = "clock-drift", target = "minority", drift = "-50%" },
            { t = "200ms", for = "3s", fault = "partition", groups = ["minority", "rest"] },
        ]
    """
    _assert_caught_only_with("follower-read-without-round", text, tmp_path)


@pytest.mark.slow
def test_observer_that_confirms_a_read_is_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chaos.scenario.settings.RESERVED", ())
    monkeypatch.setattr("chaos.scenario.settings.TUNING", {"replica.observers", "raft.election_timeout_ms"})
    # The old leader has most of the replicas on its side, but no other voter.
    text = """
        duration = "4s"
        settings.replica.observers = "n4,n5"
        settings.raft.election_timeout_ms = 600
        cluster = { replicas = 5 }
        load = { rate = "20/s", reads = "60/s", jobs = 2 }
        at = [
            { t = "200ms", for = "3s", fault = "clock-drift", target = "leader", drift = "-50%" },
            { t = "200ms", for = "3s", fault = "clock-drift", target = "followers", drift = "50%" },
            { t = "200ms", for = "3s", fault = "partition", groups = ["leader+replica:n4+replica:n5", "rest"] },
        ]
    """
    _assert_caught_only_with("observer-confirms-read", text, tmp_path)


@pytest.mark.slow
def test_double_vote_is_caught_when_two_candidates_cannot_reach_each_other(tmp_path: Path) -> None:
    """Random seeds rarely have two candidates in one term, because one withdraws when it hears of the other."""
    # n4 and n5 miss the leader's last entries, so that they vote instead of competing.
    text = """
        duration = "3s"
        cluster = { replicas = 5 }
        load = { rate = "20/s", jobs = 2 }
        at = [
            { t = "0s", for = "2s", fault = "partition", groups = ["replica:n2", "replica:n3"] },
            { t = "0s", for = "2s", fault = "delay", from = "replicas", to = "replicas", latency = "20ms" },
            { t = "900ms", for = "1s", fault = "cut", from = "replica:n1", to = "replica:n4+replica:n5" },
            { t = "1200ms", for = "700ms", fault = "kill", target = "replica:n1" },
        ]
    """
    _assert_caught_only_with("double-vote", text, tmp_path)


@pytest.mark.slow
def test_losing_submission_that_places_is_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The followers submit without a plan, as in a burst, so the jobs that they create are pending.
    # With the delay, the leader plans the same job before it has applied their submission.
    plan_submission = SchedulingService._plan_submission

    def only_on_the_leader(service: SchedulingService, spec: ResolvedJob) -> object:
        return plan_submission(service, spec) if service._consensus.leader == service._node else None

    monkeypatch.setattr(SchedulingService, "_plan_submission", only_on_the_leader)
    text = """
        duration = "4s"
        cluster = { replicas = 3, agents = 1 }
        load = { rate = "15/s", jobs = 9, order = "sequential", replicas = 1 }
        at = [
            { t = "0s", for = "3800ms", fault = "delay", from = "replicas", to = "replicas", latency = "40ms" },
        ]
    """
    _assert_caught_only_with("losing-submission-places", text, tmp_path)


def _assert_caught_on_two_nodes(
    name: str, load: tuple[Call, ...], faults: tuple[Step, ...] = (), autoscaled: AutoscaledLoad | None = None
) -> None:
    profile = with_equal_nodes(draw_profile(4, "direct"), 2)
    machines = (*profile.replica_names, *profile.agent_names)
    plan = Plan(profile, faults, load, core=machines, rest=(), autoscaled=autoscaled)
    for breaks, expected in (((), set()), ((name,), {MUTATIONS[name].checker})):
        with runner(breaks) as run:
            assert {failure.checker for failure in run(plan, False).failures} == expected


@pytest.mark.slow
def test_live_drain_that_does_not_wait_for_its_last_migration_is_caught() -> None:
    job = job_file("live-replace") | {"kind": "service", "replicas": 2}
    load = (
        Call(3_000, "submit", job["name"], "r.1", "n1", job=job),
        Call(8_000, "drain", "a2", "r.2", "n1", live=True),
    )
    _assert_caught_on_two_nodes("live-drain-does-not-wait", load)


@pytest.mark.slow
def test_stale_scaling_decision_is_caught_when_commits_are_slow() -> None:
    """In most random seeds, a decision commits long before the next edit arrives."""
    growing = AutoscaledLoad(levels=(1, 6, 6), cpu=False, silent_ms=(0, 0), edits_ms=3_000)
    slow_disks = replace(step_on("slow-disk", 2_000, 4_000, ("n1", "n2", "n3")), latency="40ms")
    _assert_caught_on_two_nodes("stale-scaling-applied", (), (slow_disks,), growing)


@pytest.mark.slow
def test_rollout_that_trusts_the_wall_clock_is_caught_when_the_clock_steps_back() -> None:
    strategy = {"rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}}
    job = job_file("live-replace") | {"kind": "service", "replicas": 4, "strategy": strategy}
    # Replacing seemingly unready copies is limited too, so the bug shows only if the budget is already used up.
    job["nodeSelector"] = {"skerry/node": "a1"}
    job["resources"] = {"requests": {"cpu": "600m", "memory": "16Mi"}}
    load = (
        Call(3_000, "submit", job["name"], "r.1", "n1", job=job),
        Call(8_000, "submit", job["name"], "r.2", "n1", job=job | {"env": {"A": "b"}}),
    )
    step_back = replace(step_on("clock-offset", 7_000, 5_000, ("n1", "n2", "n3")), offset="-60s")
    _assert_caught_on_two_nodes("readiness-by-wall-clock", load, (step_back,))
