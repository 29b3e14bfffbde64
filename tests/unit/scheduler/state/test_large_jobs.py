"""One command makes no Python call per allocation of a large job, and the array code agrees with the scalar rules."""

from __future__ import annotations

import sys
from collections.abc import Callable
from random import Random
from typing import Any

import numpy as np
import pytest

from scheduler.controllers import deployment
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import RestartPolicy, UpdatePolicy
from scheduler.state import store as store_module
from scheduler.state.apply.jobs import system_jobs
from scheduler.state.apply.jobs.gc import COLLECTED_AT_ONCE, gc_due
from scheduler.state.evaluations import due_ms
from scheduler.state.pages import PAGE_ROWS, Column
from tests.support.budget import seeds
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job
from tests.support.scheduler.snapshots import restored
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.state_views import whole

COPIES = 3_000
CALLS_MAX = 2 * COPIES // 3
LATER_MS = 10**12
ROLLING = UpdatePolicy(unavailable_max=COPIES // 2, surge_max=COPIES // 2, deadline_ms=1000, auto_rollback=True)


def calls(action: Callable[[], Any]) -> int:
    count = 0

    def profile(frame: Any, event: str, argument: Any) -> None:
        nonlocal count
        count += event == "call"

    sys.setprofile(profile)
    try:
        result = action()
    finally:
        sys.setprofile(None)
    assert not getattr(result, "code", "")
    return count


def large(state: str) -> FSM:
    """Return a state whose job `web` has `COPIES` attempts that are all running, or have all completed."""
    world = SchedulerWorld("a1", cpu=1 << 30, memory=1 << 50, pids=1 << 30)
    world.submit(job(replicas=COPIES, kind="service" if state == "running" else "batch"))
    for first in range(0, COPIES, 250):
        names = [f"default/web.{ordinal}" for ordinal in range(first, first + 250)]
        epoch = world.plan(*(commands.Placement(name, 1, 1, "a1", 1) for name in names)).index
        end = None if state == "running" else OK
        reports = tuple(commands.AllocationStatus(name, epoch, 1, state, 1, "", end, ready=True) for name in names)
        world.apply(commands.ReportStatus("a1", "i1", reports, world.now_ms))
    return world.state


@pytest.fixture(scope="module")
def states() -> dict[str, FSM]:
    return {state: large(state) for state in ("running", "exited")}


def world_of(state: FSM) -> SchedulerWorld:
    world = SchedulerWorld()
    world.state, world._request = restored(state), 100
    world.now_ms += 60_000
    return world


@pytest.mark.parametrize("state", ["running", "exited"])
@pytest.mark.parametrize(
    "change",
    [{"env": {"A": "b"}}, {"env": {"A": "b"}, "update": ROLLING}, {"replicas": 1}, {"replicas": 3 * COPIES},
     {"priority": 5}],
    ids=["recreate", "rolling", "scale-down", "scale-up", "priority"],
)  # fmt: skip
@pytest.mark.slow_combinations
def test_changing_a_large_job_is_cheap(states: dict[str, FSM], state: str, change: dict[str, Any]) -> None:
    world = world_of(states[state])
    kind = "service" if state == "running" else "batch"
    if kind == "batch":
        change = {name: value for name, value in change.items() if name != "update"}  # a batch job has no strategy
    assert calls(lambda: world.submit(job(**{"replicas": COPIES, "kind": kind, **change}))) < CALLS_MAX
    step = commands.RollOut((commands.RolloutTarget("default/web", 2),), LATER_MS)  # a stalled rollout rolls back
    assert calls(lambda: world.apply(step)) < CALLS_MAX
    assert calls(world.stop) < CALLS_MAX


def test_stopping_a_job_does_not_check_its_nodes_for_system_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job("agent", kind="system"))
    world.submit(job(replicas=4))
    world.schedule()
    monkeypatch.setattr(system_jobs, "follow_nodes", lambda *_: pytest.fail("no node has changed"))
    assert world.stop().outcome == "stopped"


def test_rows_of_a_large_job_are_freed_in_batches_across_a_restore(states: dict[str, FSM]) -> None:
    world, used = world_of(states["exited"]), []
    while (command := gc_due(world.state.store, LATER_MS)) is not None:
        world.apply(command)
        assert job_detail(world.state, "default/web") is None
        used.append(world.state.store.attempts.table.rows_used())
        world.state = restored(world.state)
    assert used == [*range(COPIES - COLLECTED_AT_ONCE, 0, -COLLECTED_AT_ONCE), 0]
    assert not world.state.store.attempts.exits


def test_rows_of_surplus_allocations_are_freed_by_garbage_collection(states: dict[str, FSM]) -> None:
    world = world_of(states["exited"])
    world.submit(job(replicas=1, kind="batch"))
    while (command := gc_due(world.state.store, world.now_ms)) is not None:
        world.apply(command)
    assert (world.state.store.attempts.table.rows_used(), world.state_of("default/web.0")) == (1, "complete")


def test_deadline_forecast_reads_attempts_as_arrays(states: dict[str, FSM]) -> None:
    world = world_of(states["running"])
    assert calls(lambda: world.submit(job("report", kind="batch", estimate_ms=1000, deadline_after_ms=10**6))) < COPIES


def test_rollout_batch_ends_at_a_large_job(states: dict[str, FSM], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployment, "ALLOCATIONS_PER_BATCH", COPIES)
    assert list(deployment.batches(states["running"].store, [7, 1, 8, 9])) == [[7, 1], [8, 9]]


@pytest.mark.parametrize("seed", seeds(12, in_ci=3))
@pytest.mark.slow_except("0")
def test_array_code_agrees_with_the_scalar_rules(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "BULK_MIN", 1)
    rng, world = Random(seed), SchedulerWorld("a1", "a2", "a3")
    spec: dict[str, Any] = {
        "kind": "batch", "restart_policy": list(RestartPolicy)[seed % 3], "replicas": 12, "estimate_ms": 1000,
        "on_disconnect": ("keep", "replace")[seed % 2],
    }  # fmt: skip
    for _ in range(12):
        spec |= rng.choice([{"replicas": rng.randrange(16)}, {"cpu_millicores": rng.choice([100, 200])}, {}])
        world.submit(job(**spec, priority=rng.randrange(3)))
        world.schedule()
        store, record = world.state.store, world.state.store.jobs.by_id["default/web"]
        for row in store.attempts.used_rows().tolist():
            if store.is_holding(row) and rng.random() < 0.5:
                world.ends(store.allocation_of(row), rng.choice([OK, BAD]))
        if rng.random() < 0.1:
            world.lose(rng.choice(["a1", "a2"]))
        world.now_ms += rng.choice([0, 40_000])
        expected = [n for n in range(len(record.newest)) if due_ms(record, store.attempts, n) is not None]
        assert sorted([*record.pending.ready(), *record.pending.in_backoff()]) == expected
        rows, estimates = store.attempts.used_rows(), store.estimates
        ends = [estimates.expected_end_ms(row, world.now_ms) for row in rows.tolist()]
        assert estimates.expected_ends_ms(rows, world.now_ms).tolist() == ends
        copy = restored(world.state)
        assert whole(copy) == whole(world.state)
        levels = [
            [(at, usage.tolist()) for at, usage in compared.nodes.by_priority.below(9, 3)]
            for compared in (copy.store, store)
        ]
        assert levels[0] == levels[1]


@pytest.mark.parametrize("count", [0, 10, 60, 2000])
def test_column_reads_and_writes_rows_of_many_pages(count: int) -> None:
    column, model = Column(), np.zeros(6 * PAGE_ROWS, dtype=np.int64)
    column.grow(len(model))
    rng = np.random.default_rng(count)
    for value in range(1, 6):
        rows = rng.permutation(np.arange(value * PAGE_ROWS // 2, len(model)))[:count]
        column.add(rows, value)
        model[rows] += value
        column.freeze()
        assert column.gather(rows).tolist() == model[rows].tolist()
    assert column.dense(len(model)).tolist() == model.tolist()
