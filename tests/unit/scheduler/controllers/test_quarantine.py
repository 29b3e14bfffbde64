"""An internal error quarantines the job that caused it, and no other."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from cluster.constant_functions import always_empty
from scheduler.controllers import periodic
from scheduler.controllers.deployment import DeploymentController
from scheduler.controllers.eviction import EvictionController
from scheduler.controllers.periodic import PeriodicController
from scheduler.controllers.reservation import ReservationController
from scheduler.controllers.worker import StateEngine
from scheduler.engine.rules.domain_counts import DomainCounter
from scheduler.engine.selection import NodePicker
from scheduler.errors import JobError
from scheduler.explain.placement import explain
from scheduler.features.rebalancing import planner as rebalance
from scheduler.features.rebalancing.controller import Rebalancer
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.types import (
    CronSchedule,
    Gpus,
    LabelSelector,
    PlacementRules,
    SpreadConstraint,
    Taint,
    TaintEffect,
    Toleration,
    UpdatePolicy,
)
from scheduler.state.apply.jobs import deployment
from scheduler.state.apply.nodes import attributes
from scheduler.state.apply.placement import reservation
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_summaries
from tests.support.scheduler.state_views import whole
from tests.support.virtual_loop import run_virtually

SPREAD = PlacementRules(spread=(SpreadConstraint("skerry/node", label_selector=LabelSelector()),))
QUARANTINE = commands.QuarantineJob("default/bad", 1, "injected", 1)


def quarantined(world: SchedulerWorld) -> list[str]:
    return [row.job for row in job_summaries(world.state) if row.state == "quarantined"]


def test_quarantine_survives_a_snapshot_and_ends_on_resubmission() -> None:
    world, spec = SchedulerWorld("a1"), job("bad", replicas=2)
    world.submit(spec)
    world.schedule(limit=1)
    world.apply(QUARANTINE)
    assert world.state_of("default/bad.0") == "placed"
    assert world.plan(world.at("default/bad.1", "a1")).refused
    world.ends("default/bad.0", BAD)
    world.now_ms += 60_000
    assert not world.schedule().placed
    assert not world.state.store.jobs.finished, "it would be garbage collected"
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    assert whole(restored) == whole(world.state)
    world.submit(spec)
    assert world.apply(QUARANTINE).outcome == "unchanged", "a late command is for the old version"
    assert len(world.schedule().placed) == 2


def test_stop_ends_quarantine() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("bad"))
    world.apply(QUARANTINE)
    world.stop("bad")
    world.apply(QUARANTINE)
    assert world.state.job_state("default/bad") == "stopped"


@pytest.mark.parametrize("gang", [False, True])
def test_planner_error_leaks_no_capacity(monkeypatch: pytest.MonkeyPatch, gang: bool) -> None:
    world, book = SchedulerWorld("a1", "a2", cpu=200), NodePicker.assume

    def failing(turn: NodePicker, booking: Any) -> None:
        book(turn, booking)
        if booking.job == "default/bad" and booking.ordinal == 1:
            raise OverflowError("injected")

    monkeypatch.setattr(NodePicker, "assume", failing)
    for name in ("before", "bad", "after"):
        world.submit(job(name, replicas=2, gang=gang, rules=SPREAD))
    engine = StateEngine(
        "",
        world.state,
        absent=always_empty,
        is_responsible=lambda _: True,
        ownership=always_empty,
        fresh=lambda: True,
        wall_ms=lambda: world.now_ms,
    )
    plan = partial(engine.plan, limit=100, in_flight={}, skip=frozenset())
    with pytest.raises(JobError, match="default/bad: internal error while planning: OverflowError: injected"):
        plan()
    world.apply(QUARANTINE)
    assert len(world.plan(*plan().placements).placed) == 4


def test_error_leaves_no_partial_counts_for_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job())
    world.plan(world.at("default/web.0", "a1"))
    world.submit(job("bad", rules=SPREAD))
    with monkeypatch.context() as patch:
        patch.setattr(DomainCounter, "add", Mock(side_effect=OverflowError))
        with pytest.raises(JobError):
            explain(world.state, "default/bad", world.now_ms)
    assert world.plan(world.at("default/bad.0", "a1")).refused


def rebalancer(**shared: Any) -> Rebalancer:
    return Rebalancer(Mock(absent=always_empty, **shared))


@pytest.mark.parametrize(
    ("kind", "module", "function", "changes"),
    [
        (DeploymentController, deployment, "next_step", {"update": UpdatePolicy(unavailable_max=1)}),
        (PeriodicController, periodic, "next_ms", {"kind": "batch", "cron": CronSchedule("* * * * *")}),
        (
            EvictionController,
            attributes,
            "tolerated_s",
            {"tolerations": (Toleration("a", "Exists", "", "NoExecute", 60),)},
        ),
        (ReservationController, reservation, "request_for", {"cpu_millicores": 5000}),
        (rebalancer, rebalance, "request_for", {"gpu_thousandths": 2000}),
    ],
)
def test_controller_quarantines_the_job_and_keeps_running(
    monkeypatch: pytest.MonkeyPatch, kind: Any, module: Any, function: str, changes: dict[str, Any]
) -> None:
    world, failing = SchedulerWorld(), Mock(side_effect=OverflowError("injected"))
    monkeypatch.setattr(module, function, failing)
    world.register("a1", gpus=Gpus(1))
    world.apply(commands.SetPool("default", None, None, 1, RebalancePolicy(strategies=("defragment",))))
    world.submit(job("good"))
    for version in "12":
        world.submit(job("bad", env={"V": version}, **changes))
    world.schedule()
    world.apply(commands.SetNodeTaints("a1", (Taint("a", "", TaintEffect.NO_EXECUTE),), (), world.now_ms))
    world.now_ms += reservation.WAITED_MS
    world.apply(commands.Reserve(world.now_ms))  # apply runs the same code, and must not fail either
    failing.reset_mock()

    async def propose(data: bytes, *, timeout_s: float) -> None:
        world.apply(commands.decode(data))

    async def main() -> None:
        consensus = SimpleNamespace(propose=propose)
        controller = kind(consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms, log=Mock())
        task = asyncio.create_task(controller.supervise())
        await asyncio.sleep(60)
        assert not task.done()
        task.cancel()

    run_virtually(main())
    assert quarantined(world) == ["default/bad"]
    assert failing.call_count == 1
