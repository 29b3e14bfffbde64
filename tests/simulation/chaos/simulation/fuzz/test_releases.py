"""Each rule for bad releases catches its mutation, in a short plan that passes without it."""

from __future__ import annotations

import pytest

from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.oracles.releases import CHECKERS
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.seeds import draw_releases
from chaos.simulation.fuzz.workloads.full_cluster import with_equal_nodes
from chaos.simulation.fuzz.workloads.generator import NEVER_READY, START_MS, Call
from chaos.simulation.fuzz.workloads.releases import DEADLINE_S, KINDS, NO_ZONE, RELEASE, STRATEGIES, Mishap, works
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.profile import draw_profile
from scheduler.jobspec.resolve import resolve_object

PROFILE = with_equal_nodes(draw_profile(44, "direct"), 2)
UPDATE_MS = 6_000
GOOD = ["/bin/sim-run", "forever", "0", "lean", "quiet"]
BROKEN = [*GOOD, NEVER_READY]
ONE_AT_A_TIME = {"rollingUpdate": {"maxUnavailable": 1}}


def submit(at_ms, release, command, **fields):
    file = {
        "name": "web",
        "kind": "service",
        "replicas": 3,
        "command": command,
        "env": {RELEASE: str(release)},
        "resources": {"requests": {"cpu": "40m", "memory": "16Mi"}},
        "nodeSelector": {},
        "on_disconnect": "stop",
        "terminationGracePeriodSeconds": 0,
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1},
        "progressDeadlineSeconds": DEADLINE_S,
        "strategy": ONE_AT_A_TIME,
        **fields,
    }
    file = {name: value for name, value in file.items() if value is not None}
    return Call(at_ms, "submit", file["name"], f"submit.{at_ms}", "n1", job=file)


def scale(replicas):
    return Call(UPDATE_MS + 3_000, "scale", "web", "scale.1", "n1", limit=replicas)


def plan(*load, faults=(), mishaps=()):
    machines = (*PROFILE.replica_names, *PROFILE.agent_names)
    return Plan(PROFILE, faults, load, machines, (), has_releases=True, mishaps=mishaps)


FIRST, BAD_UPDATE = submit(START_MS, 1, GOOD), submit(UPDATE_MS, 2, BROKEN)
REBOOTS = tuple(step_on("power-agent", UPDATE_MS + 2_000, 500, [node]) for node in PROFILE.agent_names)
CANARY = ONE_AT_A_TIME | {"canary": 1}
EXITS_LATE = ["/bin/sim-run", "1500", "1", "lean", "quiet", NEVER_READY]
UNPROBED = {"replicas": 2, "readinessProbe": None, "minReadySeconds": 3, "on_disconnect": "replace"}
PLANS = {
    "rollout-exceeds-budget": plan(FIRST, BAD_UPDATE),
    "shrinks-from-highest-index": plan(FIRST, BAD_UPDATE, scale(1)),
    "replacement-gets-newest-revision": plan(FIRST, BAD_UPDATE, faults=REBOOTS),
    "silence-counts-as-ready": plan(
        submit(START_MS, 1, GOOD, **UNPROBED),
        submit(UPDATE_MS, 2, EXITS_LATE, **UNPROBED),
        faults=(step_on("isolate", UPDATE_MS + 1_400, 6_000, ["a1"]),),
    ),
    "added-replicas-skip-canary": plan(FIRST, submit(UPDATE_MS, 2, GOOD, strategy=CANARY), scale(5)),
    "any-stall-rolls-back": plan(
        submit(START_MS, 1, GOOD, **KINDS["database"][0]),
        submit(UPDATE_MS, 2, GOOD, **KINDS["database"][0], strategy=ONE_AT_A_TIME | {"auto_rollback": True}),
        faults=(step_on("power-agent", UPDATE_MS - 500, 22_000, ["a2"]),),
    ),
    "stops-without-a-place": plan(FIRST, submit(UPDATE_MS, 2, GOOD, nodeSelector={"zone": NO_ZONE})),
    "outage-not-tracked": plan(submit(START_MS, 1, BROKEN), submit(UPDATE_MS, 2, BROKEN)),
}


@pytest.mark.parametrize("name", PLANS)
@pytest.mark.slow
def test_mutation_is_caught_in_a_plan_that_passes_without_it(name):
    with runner([name]) as run:
        assert MUTATIONS[name].checker in [failure.checker for failure in run(PLANS[name], False).failures]
    with runner() as run:
        assert run(PLANS[name], False).failures == ()


def test_every_rule_has_a_mutation():
    assert {MUTATIONS[name].checker for name in PLANS} == set(CHECKERS)


def test_good_copies_outlast_failed_probes_during_a_bad_release():
    mishap = Mishap(UPDATE_MS + 1_000, "unready", "web", for_ms=3_000)
    with runner() as run:
        assert run(plan(FIRST, BAD_UPDATE, mishaps=(mishap,)), False).failures == ()


def test_release_that_is_replaced_before_it_is_stable_need_not_return():
    fields = {"replicas": 1, "minReadySeconds": 2}
    first, bad_update = submit(UPDATE_MS - 1_000, 1, GOOD, **fields), submit(UPDATE_MS, 2, BROKEN, **fields)
    with runner() as run:
        assert run(plan(first, bad_update, scale(4)), False).failures == ()


def test_seeds_give_valid_broken_releases_to_every_kind_and_strategy():
    files = [call.job for seed in range(60) for call in draw_releases(seed).load if RELEASE in call.job.get("env", ())]
    for file in files:
        resolve_object(file)
    broken = [file for file in files if not works(file)]
    assert {file["name"] for file in broken} == set(KINDS)
    for strategies in STRATEGIES.values():
        assert any(file["strategy"] in strategies for file in broken)
