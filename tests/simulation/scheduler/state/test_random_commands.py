"""Apply random command histories to the FSM and check its invariants after each command.

Two FSMs get the same bytes. A simple model tracks only what was placed and what was reported as exited.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from scheduler.model.types import TaintEffect
from tests.support.budget import SOAK, examples
from tests.support.scheduler.random_commands import ENDS, JOBS, NODES, PROFILES, RandomCommands


def test_random_histories_keep_the_invariants() -> None:
    run_state_machine_as_test(
        RandomCommands,
        settings=settings(
            max_examples=examples(30), stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
        ),
    )


def test_job_whose_replacement_waits_for_a_place_is_queued() -> None:
    walk = RandomCommands()
    walk.begin(cpu=300, replicas=2, ask=50)
    service = {"name": "x", "kind": "service", "cpu": 0, "ports": [], "policy": "OnFailure", "expected": -1}
    walk.submit(replicas=3, memory=0, **service)
    walk.plan_blindly(limit=1, node="a1")
    walk.submit(replicas=1, memory=3, **service)
    assert walk.state.store.jobs.by_id["default/x"].rollout.queued
    walk.the_queues_hold_exactly_what_the_rule_says()


def _step(walk: RandomCommands, rng: random.Random) -> None:
    """Take one random action. Placements, exits and rejections are about equally likely."""
    node, name = rng.choice(NODES), rng.choice(JOBS)
    match rng.choices(range(20), weights=(1, 3, 1, 6, 6, 8, 1, 1, 3, 1, 1, 1, 1, 1, 1, 3, 2, 2, 1, 4))[0]:
        case 0:
            boot, incarnation = rng.choice(["b1", "b1", "b2"]), rng.choice(["i1", "i1", "i2"])
            walk.register(node=node, cpu=rng.randrange(900), memory=rng.randrange(900), pids=rng.randrange(10, 40),
                          boot=boot, incarnation=incarnation, pool=rng.choice(["default"] * 3 + ["gpu"]))  # fmt: skip
        case 1:
            walk.submit(name=name, replicas=rng.randrange(6), cpu=rng.randrange(0, 300), memory=rng.randrange(300),
                        ports=rng.choice([[], [], [80], [81]]), kind=rng.choice(["service", "batch"]),
                        policy=rng.choice(["OnFailure", "Never"]), expected=-1)  # fmt: skip
        case 2:
            walk.stop(name=name)
        case 3:
            walk.schedule(absent=[node] if rng.random() < 0.3 else [], limit=rng.randrange(1, 5))
        case 4:
            walk.plan_blindly(node=node, limit=rng.randrange(1, 6))
        case 5 if walk.cache:
            walk.report(pick=rng.randrange(10**6), end=rng.choice((None, None, *ENDS)), old=rng.random() < 0.2)
        case 6:
            walk.cordon(node=node, state=rng.choice(["ready", "ready", "cordoned"]))
        case 7 if walk.granted:
            walk.submit_again(pick=rng.randrange(10**6), later=rng.randrange(5000))
        case 8:
            walk.wait(by_ms=rng.choice([1, 1000, 40_000]))
        case 10:
            walk.restart()
        case 11:
            walk.label(node=node, key=rng.choice(["disk", "zone"]), value=rng.choice("ab"), remove=rng.random() < 0.4)
        case 12:
            walk.taint(node=node, effect=rng.choice(list(TaintEffect)), remove=rng.random() < 0.6)
        case 13:
            walk.collect(
                before_ms=rng.choice([0, walk.now_ms]), keep=rng.choice([0, 2, 100]), at_once=rng.randrange(1, 6)
            )
        case 14:
            walk.limit(
                name=rng.choice(["cpu", "memory", "allocations"]), most=rng.randrange(900), remove=rng.random() < 0.6
            )
        case 15:
            walk.reserve()
        case 16:
            walk.start(name=name)
        case 17:
            walk.overcommit(
                pool=rng.choice(["default", "gpu"]), cpu=rng.choice([None, 100, 150, 333]),
                memory=rng.choice([100, 120, 200]), remove=rng.random() < 0.2,
            )  # fmt: skip
        case 18:
            walk.choose(namespace=rng.choice(["", "default"]), profile=rng.choice(PROFILES))
        case 19 if walk.cache:
            node = rng.choice([fields["node"] for fields in walk.cache.values()])
            walk.taint(node=node, effect=TaintEffect.NO_EXECUTE, remove=False)
            walk.wait(by_ms=3000)
            walk.evict()
            walk.taint(node=node, effect=TaintEffect.NO_EXECUTE, remove=True)
        case _:
            walk.report_anything(node=node, name=name, ordinal=rng.randrange(6), epoch=rng.randrange(1, 99),
                                 exited=rng.random() < 0.5)  # fmt: skip


INVARIANTS = (
    RandomCommands.the_twins_agree,
    RandomCommands.a_namespace_has_what_its_live_attempts_and_placeholders_have,
    RandomCommands.allocated_capacity_matches_the_attempts,
    RandomCommands.the_queues_hold_exactly_what_the_rule_says,
    RandomCommands.each_node_is_told_to_run_or_to_stop_everything_it_holds,
    RandomCommands.what_an_agent_is_told_bit_by_bit_adds_up_to_its_set,
    RandomCommands.counts_add_up_and_every_job_can_be_explained,
)


OUTCOMES = ("bind", "release", "restart", "collect", "reserve", "evict", "run", "run-left-out", "told all",
            "told a change", *(f"refuse {code}" for code in (
    "no-cpu", "no-memory", "no-pids", "no-ephemeral-storage", "no-resource", "port-taken",
    "node-not-ready", "no-such-node", "node-not-selected", "node-tainted", "over-quota",
    "gang-incomplete", "other-pool",
)))  # fmt: skip


@pytest.mark.slow
def test_long_seeded_walks_keep_the_invariants_and_reach_every_outcome() -> None:
    seen: Counter[str] = Counter()
    for seed in range(32 if SOAK else 4):
        rng = random.Random(seed)
        walk = RandomCommands()
        walk.begin(cpu=rng.randrange(300, 900), replicas=4, ask=rng.randrange(50, 250))
        for _ in range(120):
            _step(walk, rng)
            for holds in INVARIANTS:
                holds(walk)
        seen += walk.seen
    if SOAK:
        assert [outcome for outcome in OUTCOMES if not seen[outcome]] == [], seen
