"""The restart oracle accepts the real state machine and detects injected bugs."""

from __future__ import annotations

from random import Random

import pytest

from chaos.simulation.fuzz.oracles.restarts import check_restarts
from scheduler.model.batch import BatchRules
from scheduler.model.types import RestartPolicy
from scheduler.state import evaluations, store
from tests.support.scheduler.scheduler_world import BAD, LOST, NODE_FAULT, OK, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_summaries

ONE = "default/one.0"


def lived(seed: int) -> str:
    """Return the oracle's findings for a random history of failures, completions, losses and job updates."""
    rng, world = Random(seed), SchedulerWorld("a1", "a2")
    for _ in range(100):
        world.now_ms += rng.choice((0, 300, 1_100, 4_000, 70_000))
        name = rng.choice(("one", "two"))
        chance = rng.random()
        if chance < 0.06:
            policy = rng.choice(tuple(RestartPolicy))
            limit = -1 if policy is RestartPolicy.NEVER else rng.choice((0, 2, 6))
            per_index = {"backoff_limit": -1, "batch": BatchRules(backoff_limit_per_index=limit)}
            retries = per_index if name == "one" and limit >= 0 else {"backoff_limit": limit}
            spec = job(
                name, kind="batch", restart_policy=policy, replicas=rng.choice((1, 2)), on_disconnect="stop", **retries
            )
            world.submit(spec)
        elif chance < 0.08:
            world.stop(name)
        elif chance < 0.12 and all(world.state.registration(node).lost_index == 0 for node in ("a1", "a2")):
            world.lose(rng.choice(("a1", "a2")))
        elif chance < 0.2:
            for node in ("a1", "a2"):
                world.register(node)
        elif (shown := world.state.allocation(f"default/{name}.0")) and chance < 0.9:
            if shown.state == "placed" and world.state.registration(shown.node).lost_index == 0:
                if rng.random() < 0.2:
                    world.ends(f"default/{name}.0", NODE_FAULT)
                else:
                    world.runs(f"default/{name}.0")
            elif shown.state in ("running", "stopping"):
                world.ends(f"default/{name}.0", rng.choice((OK, BAD, BAD, BAD, LOST)))
        world.schedule()
        if wrong := check_restarts(world.state):
            return wrong
    return ""


def campaign() -> list[str]:
    return [wrong for seed in range(20) if (wrong := lived(seed))]


def test_restarts_follow_the_job_spec() -> None:
    assert campaign() == []


def test_restart_without_backoff_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluations, "backoff_ms", lambda streak: 0)
    assert any("before its backoff" in wrong for wrong in campaign())


def test_ignored_backoff_limit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluations, "should_restart", lambda policy, ended, failures, limit: policy != "Never")
    assert any("was restarted after" in wrong or "is pending a restart" in wrong for wrong in campaign())


def test_giving_up_too_early_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    count = store.StateStore._count_end

    def twice(self: store.StateStore, row: int, ended: object, time_ms: int) -> None:
        count(self, row, ended, time_ms)
        self.attempts.failures[row] += 1

    monkeypatch.setattr(store.StateStore, "_count_end", twice)
    assert any("was not restarted" in wrong for wrong in campaign())


@pytest.mark.parametrize("policy", [RestartPolicy.ON_FAILURE, RestartPolicy.NEVER])
def test_node_fault_is_repeated_elsewhere_after_a_backoff_and_uses_up_no_retry(policy: RestartPolicy) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(kind="batch", restart_policy=policy, backoff_limit=0))
    nodes = []
    for _ in range(3):
        assert world.schedule().placed
        nodes.append(world.formatted("default/web.0").node)
        world.ends("default/web.0", NODE_FAULT)
        assert not world.schedule().placed
        world.now_ms += 30_000
    assert nodes[0] != nodes[1]
    world.schedule()
    world.runs("default/web.0")
    world.ends("default/web.0", BAD)
    assert world.state.job_state("default/web") == "failed"
    assert [job.failures for job in job_summaries(world.state)] == [1]


def test_node_fault_that_is_not_repeated_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluations, "is_node_fault", lambda end: False)
    assert any("was not restarted" in wrong for wrong in map(lived, range(20)))
