"""Random seeds with a full cluster or an outage show needless disruptions, and pass without the mutation."""

from __future__ import annotations

import pytest

from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.oracles.disruption import CHECKER
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.seeds import draw_full_cluster
from chaos.simulation.fuzz.workloads.full_cluster import with_equal_nodes
from chaos.simulation.fuzz.workloads.generator import START_MS, Call
from chaos.simulation.profile import draw_profile

SEEDS_MAX = 30


@pytest.mark.parametrize(
    ("name", "draw", "first_seed"),
    [
        ("place-not-inherited", draw_full_cluster, 63),
        ("scaling-restarts-all", draw_full_cluster, 0),
        ("nominee-ignores-free-node", draw_full_cluster, 10),
    ],
)
@pytest.mark.timeout(600)
@pytest.mark.slow
def test_mutation_is_caught_in_a_seed_that_passes_without_it(name, draw, first_seed):
    plans = (draw(seed, "direct") for seed in range(first_seed, first_seed + SEEDS_MAX))
    with runner([name]) as run:
        plan = next(plan for plan in plans if CHECKER in [failure.checker for failure in run(plan, False).failures])
    with runner() as run:
        assert run(plan, False).failures == ()


PROFILE = with_equal_nodes(draw_profile(44, "direct"), 2)
LEASE_MS = PROFILE.lease.duration_ms
CRASH_LOOP = {"command": ["/bin/sim-run", "50", "1", "lean"], "nodeSelector": {"skerry/node": "a1"}}
OUTAGE = Step("5s", fault="isolate-agents", for_=f"{LEASE_MS + 5_000}ms")
# The replacement for the copy on a1 is placed on a2, which never hears of it. Then a1 returns first.
STAGGERED_OUTAGE = (
    step_on("isolate", 5_000, LEASE_MS + 4_000, ["a1"]),
    step_on("isolate", 5_000 + LEASE_MS, 8_000, ["a2"]),
)


@pytest.mark.parametrize(
    ("name", "fields", "submit_ms", "faults", "problem"),
    [
        ("crash-loop-always-leaves", CRASH_LOOP, START_MS, (), "no other node to go to"),
        ("start-delayed", {}, START_MS, (), "did not start within"),
        ("returned-copy-stopped", {"kind": "batch", "replicas": 2}, START_MS, STAGGERED_OUTAGE, "had not started"),
        ("placed-after-lease-expiry", {}, 5_600 + LEASE_MS, (OUTAGE,), "whose lease had expired"),
    ],
)
@pytest.mark.slow
def test_mutation_is_caught_by_its_own_rule(name, fields, submit_ms, faults, problem, monkeypatch):
    file = {
        "name": "web",
        "namespace": "default",
        "kind": "service",
        "replicas": 1,
        "command": ["/bin/sim-run", "forever", "0", "lean"],
        "resources": {"requests": {"cpu": "100m", "memory": "16Mi"}},
        "nodeSelector": {},
        "on_disconnect": "replace",
        **fields,
    }
    load: tuple[Call, ...] = (
        Call(submit_ms, "submit", "web", "submit.0", "n1", job=file),
        Call(PROFILE.safety_ms, "stop", "web", "stop.1", "n1"),
    )
    if OUTAGE in faults:  # a grace period delays the loss of a node beyond its lease
        monkeypatch.setattr("scheduler.replication.presence.NodePresence.absent", ())  # as if the plan were delayed
        fenced = file | {"name": "fenced", "on_disconnect": "stop", "terminationGracePeriodSeconds": 3}
        load = (Call(START_MS, "submit", "fenced", "submit.2", "n1", job=fenced), *load)
    plan = Plan(PROFILE, faults, load, (*PROFILE.replica_names, *PROFILE.agent_names), (), has_simple_jobs=True)
    with runner([name]) as run:
        assert problem in str([failure.detail for failure in run(plan, False).failures if failure.checker == CHECKER])
    with runner() as run:
        assert run(plan, False).failures == ()


@pytest.mark.slow
def test_deadline_that_runs_on_through_an_outage_is_caught():
    # With four silent nodes, none is declared lost. The new copy becomes ready just after the outage.
    warms_up = f"unhealthy=0-{LEASE_MS + 15_500}"
    profile = with_equal_nodes(draw_profile(44, "direct"), 4)
    file = {
        "name": "web",
        "kind": "service",
        "replicas": 1,
        "command": ["/bin/sim-run", "forever", "0", "lean", "obeys"],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1},
        "on_disconnect": "replace",
        "strategy": {"auto_rollback": True},
        "progressDeadlineSeconds": LEASE_MS // 1_000 + 6,
    }
    load = (
        Call(START_MS, "submit", "web", "submit.0", "n1", job=file),
        Call(6_000, "submit", "web", "submit.1", "n1", job=file | {"command": [*file["command"], warms_up]}),
    )
    outage = Step("7s", fault="isolate-agents", for_=f"{LEASE_MS + 12_000}ms")
    plan = Plan(profile, (outage,), load, (*profile.replica_names, *profile.agent_names), ())
    with runner(["blind-time-counts"]) as run:
        assert CHECKER in [failure.checker for failure in run(plan, False).failures]
    with runner() as run:
        assert run(plan, False).failures == ()
