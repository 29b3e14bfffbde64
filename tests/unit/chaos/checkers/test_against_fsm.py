"""The scheduler checkers accept the real state machine's events and reject those of a buggy one."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from chaos.checkers.base import Finding
from chaos.simulation.mutations import apply_mutations
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.provisional import PROVISIONAL_BASE, JobMerge, ProvisionalAttempt
from scheduler.model.resources import Overcommit
from scheduler.state.apply.merge import runtime_digest
from scheduler.state.apply.nodes import status_reports
from scheduler.state.apply.nodes.status_reports import is_news
from scheduler.state.pages import Table
from tests.support.scheduler.scheduler_world import BAD, OK, job
from tests.support.scheduler.state_queries import job_summaries
from tests.support.scheduler.traced_world import TracedWorld

RULES = (
    "no-slot-leaked",
    "status-in-order",
    "applied-once",
    "capacity",
    "one-bind-per-attempt",
    "placeable",
    "one-effect-per-request",
)


def lived(seed: int) -> TracedWorld:
    """Jobs are submitted, run, exit, are retried and are garbage collected."""
    rng, world = Random(seed), TracedWorld("a1", "a2", cpu=2000)
    for turn in range(40):
        name = f"j{rng.randrange(6)}"
        if rng.random() < 0.4:
            world.submit(job(name, kind="batch", replicas=rng.randint(1, 3)), request=f"{name}.{rng.randrange(4)}")
        world.schedule()
        for item in [summary for summary in job_summaries(world.state) if summary.counts.placed or turn % 3 == 0]:
            for ordinal in range(3):
                shown = world.state.allocation(f"{item.job}.{ordinal}")
                if shown is not None and shown.state in ("placed", "running") and rng.random() < 0.6:
                    world.runs(f"{item.job}.{ordinal}")
                    world.report(f"{item.job}.{ordinal}", "running", sequence=1)  # an old one, ignored
                    world.ends(f"{item.job}.{ordinal}", rng.choice((OK, OK, BAD)))
        world.now_ms += 40_000
        if turn % 7 == 3:
            world.overcommit(cpu=rng.choice((100, 150, 400)))
        if turn % 5 == 4:
            world.apply(commands.Collect(world.now_ms, 0, 100, world.now_ms))
    return world


@pytest.mark.parametrize("seed", range(5))
def test_real_state_machine_passes_the_checkers(seed: int) -> None:
    world = lived(seed)
    for rule in RULES:
        found = world.finding(rule)
        assert (found.ok, found.detail) == (True, ""), found
        assert found.checked > 3


def test_node_allocated_beyond_its_overcommit_limit_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker uses the overcommit factor in the trace, not the capacity that the state machine computes."""

    def filled(told: bool) -> Finding:
        world = TracedWorld("a1", cpu=200)
        if told:
            world.overcommit(cpu=150)
        else:
            monkeypatch.setattr(Overcommit, "offered", lambda self, capacity: replace(capacity, cpu_millicores=300))
            world.register("a1", cpu=200, incarnation="i2")
        world.submit(job(replicas=4))
        assert len(world.schedule().placed) == 3
        return world.finding("capacity")

    assert filled(told=True).ok is True
    assert filled(told=False).ok is False


def test_capacity_freed_at_stop_is_found_and_not_freed_again_at_exit() -> None:
    """Freeing it twice would crash the replicas before they overfill a node."""
    with apply_mutations(("capacity-freed-at-stop",)):
        world = TracedWorld("a1", cpu=100)
        world.submit(job())
        world.schedule()
        world.stop()
        world.submit(job("next"))
        world.schedule()
        world.ends("default/web.0")
        assert world.free("a1")[0] == 0
    assert world.finding("capacity").ok is False


def test_attempt_numbers_restart_after_scaling_down_and_up() -> None:
    world = TracedWorld("a1")
    world.submit(job(replicas=2))
    world.schedule()
    world.ends("default/web.1")
    for replicas in (1, 2):
        world.submit(job(replicas=replicas))
    assert [allocation for allocation, _, _ in world.schedule().placed] == ["default/web.1"]
    assert world.finding("one-bind-per-attempt").ok is True


def test_stop_caused_by_a_job_update_is_not_a_preemption() -> None:
    """The higher-priority job waits for the stopping attempts, and does not use the disruption budget."""
    world = TracedWorld("a1", cpu=200)
    world.submit(job("low", replicas=2, available_min=1))
    world.schedule()
    world.runs("default/low.0")
    world.runs("default/low.1")
    world.submit(job("low", replicas=2, available_min=1, command=("/bin/other",)))
    world.submit(job("high", cpu_millicores=200, priority=1))
    assert [(kind, fields["victims"]) for kind, fields in world.schedule().changes] == [("preempt", [])]
    assert world.finding("disruption-budget").ok is not False


def test_leaked_rows_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Table, "free_many", lambda self, rows: None)
    assert lived(1).finding("no-slot-leaked").ok is False


def test_reordered_reports_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    assert is_news is status_reports.is_news
    monkeypatch.setattr(status_reports, "is_news", lambda *anything: True)
    assert lived(1).finding("status-in-order").ok is False


@pytest.mark.parametrize("is_ready", [False, True])
def test_adopted_attempt_counts_in_a_rollout_only_if_it_is_ready(is_ready: bool) -> None:
    """The checker accepts that both allocations are replaced at once only if they are not ready."""
    world, now_ms = TracedWorld("a1"), 1_000_000
    file = {"name": "web", "command": ["/bin/a"], "replicas": 2, "consistency": "available"}
    world.submit(resolve_object(file))
    attempts = tuple(
        ProvisionalAttempt(ordinal, PROVISIONAL_BASE, "a1", now_ms, now_ms, now_ms * is_ready) for ordinal in (0, 1)
    )
    digest = runtime_digest(world.state.store.jobs.by_id["default/web"].spec)
    part = JobMerge("default/web", False, attempts=attempts, runtime_digest=digest)
    world.apply(commands.MergeProvisional("n2/s", world.state.index, PROVISIONAL_BASE, (part,), True, now_ms))
    world.submit(resolve_object(file | {"command": ["/bin/b"]}))
    step = next(event for event in world.events if event.k == "roll")
    assert step.get("replaced") == [0]
    found = world.finding("rollout-limits")
    assert (found.ok, found.checked) == (True, 1)
    step.raw["replaced"] = [0, 1]
    assert world.finding("rollout-limits").ok is not is_ready
