"""An explanation says why allocations left their nodes."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.explain.placement import explain
from scheduler.explain.reasons import REPLACEMENTS_SHOWN
from scheduler.model.commands import SetNodeTaints
from scheduler.model.types import AT_ONCE, UpdatePolicy, parse_taint
from scheduler.state.apply.jobs.deployment import rollout_due
from skerry.cli import main
from tests.support.scheduler.scheduler_world import OOM, STOPPED, SchedulerWorld, job

WEB = "default/web.0"


def on_a1(**changes: Any) -> SchedulerWorld:
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job(**changes))
    world.schedule()
    world.runs(WEB)
    world.register("a2", cpu=500)
    assert told(world) == []
    return world


def told(world: SchedulerWorld) -> list[tuple[str, str | None, str]]:
    found = explain(world.state, "default/web", world.now_ms)
    assert found is not None
    return [(row.source, row.destination, row.why) for row in found.replaced]


def drain(world: SchedulerWorld) -> None:
    world.cordon("a1", "draining")
    world.apply(rollout_due(world.state.store, world.now_ms)[0])


def preempt(world: SchedulerWorld) -> None:
    world.submit(job("db", cpu_millicores=1000, priority=9))
    world.schedule()


def taint(world: SchedulerWorld) -> None:
    world.apply(SetNodeTaints("a1", (parse_taint("repair:NoExecute"),), (), world.now_ms))


@pytest.mark.parametrize(
    ("happen", "why"),
    [
        (drain, "its node was drained"),
        (preempt, "it was preempted by default/db.0 (priority 9)"),
        (taint, "its node was tainted repair:NoExecute"),
    ],
)
def test_first_cause_is_reported_while_stopping_and_after_the_move(happen: Any, why: str) -> None:
    world = on_a1()
    happen(world)
    assert told(world) == [("a1", None, why)]
    taint(world)
    world.ends(WEB, STOPPED)
    world.schedule()
    assert told(world) == [("a1", "a2", why)]


@pytest.mark.parametrize("update", [AT_ONCE, UpdatePolicy(unavailable_max=1)])
def test_update_is_reported_with_its_version(update: UpdatePolicy) -> None:
    world = on_a1(update=update)
    world.submit(job(env={"V": "2"}, update=update))
    assert told(world) == [("a1", None, "the job was updated to version 2")]


def test_lost_node_is_reported() -> None:
    world = on_a1(on_disconnect="stop")
    world.lose("a1")
    world.schedule()
    assert told(world) == [("a1", "a2", "its node was lost")]


def test_crash_is_reported_and_causes_do_not_outlive_their_attempt() -> None:
    world = on_a1()
    drain(world)
    world.ends(WEB, STOPPED)
    world.schedule()
    for _ in range(8):  # until the first row is used again
        world.ends(WEB, OOM)
        world.now_ms += 60_000
        world.schedule()
        assert told(world) == [("a2", "a2", "it ended: oom (signal 9)")]


def test_stop_known_from_a_snapshot_is_reported_by_log_index() -> None:
    world = on_a1()
    drain(world)
    world.state.restore(world.state.index, world.state.term, list(world.state.freeze().chunks()))
    assert told(world) == [("a1", None, f"it was stopped at log index {world.state.index}")]


def test_cli_shows_the_latest_replacements(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    world = on_a1(replicas=2 * REPLACEMENTS_SHOWN, cpu_millicores=10)
    drain(world)
    monkeypatch.setattr("skerry.cli.jobs.explain.call", lambda *_: explain(world.state, "default/web", world.now_ms))
    assert main.run(["explain", "web", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    assert capsys.readouterr().out.count("its node was drained") == REPLACEMENTS_SHOWN
