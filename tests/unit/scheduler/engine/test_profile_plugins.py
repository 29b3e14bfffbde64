"""Profile plugins: their inputs, the effect of their results, and their failures."""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import Callable, Mapping
from importlib.metadata import EntryPoint
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.simulation.mutations import apply_mutations
from scheduler.engine import place
from scheduler.engine.plugins import Nodes, Work, plugin_profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import PlacementRules
from scheduler.planner.planner import Planner
from scheduler.server import main
from scheduler.server.main import PLUGIN_GROUP, load_profiles
from scheduler.state.views import request_for
from tests.support.budget import examples
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

RACKS = {"a": "cold", "b": "cold", "c": "warm", "d": ""}


class Cool:
    """A plugin that filters out warm racks, and prefers the node with the largest share of free memory."""

    def filter(self, nodes: Nodes, work: Work) -> Mask:
        return (nodes.label("rack") != "warm") | (work.labels.get("heat") == "any")

    def score(self, nodes: Nodes, free: Mapping[str, Int64s], work: Work) -> Int64s:
        return 100 * (free["memory"] - work.requests["memory"]) // nodes.capacity["memory"]


def world_with(plugin: object, told: list[str] | None = None) -> SchedulerWorld:
    world = SchedulerWorld()
    tell = (lambda what: None) if told is None else told.append
    world.state = FSM({**BUILT_IN, "cool": plugin_profile("cool", plugin, tell)})
    for node, rack in RACKS.items():
        world.register(node)
        world.apply(commands.SetNodeLabels(node, {"rack": rack} if rack else {}, (), 1))
    world.apply(commands.SetProfile("", "cool", 1))
    return world


def nodes_of(world: SchedulerWorld, name: str) -> list[str]:
    shown = job_detail(world.state, f"default/{name}")
    assert shown is not None
    return sorted(item.node for item in shown.allocations if item.node)


def test_plugin_filters_and_scores_nodes() -> None:
    world = world_with(Cool())
    world.submit(job("etl", memory_bytes=3 << 30, node_selector=(("skerry/node", "a"),)))
    world.schedule()
    world.submit(job("web", replicas=2))
    world.schedule()
    assert nodes_of(world, "web") == ["b", "d"]
    shown = explain(world.state, "default/web", world.now_ms)
    assert shown is not None
    assert shown.profile == "cool"
    assert "cool" in shown.scores[0].parts
    assert [(row.node, row.filter) for row in shown.nodes][2] == ("c", "profile")


@pytest.mark.parametrize(("mutations", "nodes"), [((), []), (("losing-submission-places",), ["c"])])
def test_rejected_submission_cannot_place_a_job_on_a_filtered_node(
    mutations: tuple[str, ...], nodes: list[str]
) -> None:
    world = world_with(Cool())
    loser = job(profile=next(iter(BUILT_IN)), node_selector=(("rack", "warm"),))
    placements = Planner(world.state).plan_new_job(loser, world.now_ms).placements
    plan = commands.Plan(placements, "n1", "test", world.now_ms)
    world.submit(job())
    with apply_mutations(mutations):
        result = world.apply(commands.SubmitJob(loser, "loser", 0, world.now_ms, plan=plan))
    assert result.code == "version-conflict"
    assert nodes_of(world, "web") == nodes


def test_submission_planned_by_a_replica_that_has_not_seen_the_plugin_places_nothing() -> None:
    world, lagging = world_with(Cool()), world_with(Cool())
    lagging.apply(commands.SetProfile("", next(iter(BUILT_IN)), 2))
    spec = job(node_selector=(("rack", "warm"),))
    placements = Planner(lagging.state).plan_new_job(spec, lagging.now_ms).placements
    assert [placement.node for placement in placements] == ["c"]
    plan = commands.Plan(placements, "n1", "test", world.now_ms)
    assert world.apply(commands.SubmitJob(spec, "r", 0, world.now_ms, plan=plan)).outcome == "created"
    assert nodes_of(world, "web") == []


def test_job_rejected_by_a_plugin_blocks_no_other_in_a_long_queue() -> None:
    """A plugin can read labels, so it may accept another job with the same requests."""
    world = world_with(Cool())
    for name, labels in (("x", ()), ("y", ()), ("z", (("heat", "any"),))):
        world.submit(job(name, node_selector=(("skerry/node", "c"),), rules=PlacementRules(labels=labels)))
    made = Planner(world.state).plan(world.now_ms).placements
    assert [(placement.allocation, placement.node) for placement in made] == [("default/z.0", "c")]


def test_explanation_names_the_plugin_that_rejects_all_nodes() -> None:
    world = world_with(SimpleNamespace(filter=lambda nodes, work: np.zeros(len(nodes), dtype=bool)))
    world.submit(job("web"))
    world.schedule()
    shown = explain(world.state, "default/web", world.now_ms)
    assert shown is not None
    assert "4 fail profile" in shown.reason
    assert "choose a profile other than cool" in shown.reason


jobs = st.builds(
    job,
    st.sampled_from(["web", "api", "etl"]),
    replicas=st.integers(1, 5),
    cpu_millicores=st.sampled_from([100, 900]),
    memory_bytes=st.sampled_from([64 << 20, 1 << 30]),
    rules=st.sampled_from([PlacementRules(), PlacementRules(labels=(("heat", "any"),))]),
)


@settings(max_examples=examples(60), deadline=None)
@given(st.lists(st.tuples(jobs, st.integers(1, 6)), min_size=1, max_size=8))
def test_cached_plugin_results_change_no_decision(history: list[tuple[Any, int]]) -> None:
    world, twin = world_with(Cool()), world_with(Cool())
    kept = Planner(world.state)
    for spec, count in history:
        for variant in (world, twin):
            variant.submit(spec)
        made = kept.plan(world.now_ms, limit=count).placements
        fresh = Planner(twin.state).plan(twin.now_ms, limit=count).placements
        assert made == fresh[: len(made)], "to take in what has landed since counts against the limit, too"
        assert bool(made) == bool(fresh)
        for placement in made[:1]:
            record, ordinal = world.state.store.locate(placement.allocation)
            now = world.state.cluster_view()
            assert record is not None
            assert place(now, request_for(record, now.resources, ordinal)).node == placement.node
        for variant in (world, twin):
            variant.plan(*made)


def broken(*_: Any) -> Any:
    raise KeyError("no such sensor")


def ends(*_: Any) -> Any:
    sys.exit("no such rack")


def cancels(*_: Any) -> Any:
    raise asyncio.CancelledError


def mumbles(*_: Any) -> Any:
    class Mumbled(Exception):
        def __str__(self) -> str:
            raise ValueError("this has no text")

    raise Mumbled


def empties(nodes: Nodes, *_: Any) -> Any:
    nodes.capacity.clear()  # type: ignore[attr-defined]


def writes(nodes: Nodes, *_: Any) -> Any:
    memory = nodes.capacity["memory"]
    memory //= 1 << 20  # which the scheduler goes on using
    return memory


def relabels(nodes: Nodes, *_: Any) -> Any:
    nodes.label("rack")[:] = "warm"


@pytest.mark.parametrize(
    ("answer", "complaint"),
    [
        (writes, "read-only"),
        (relabels, "read-only"),
        (broken, "KeyError: 'no such sensor'"),
        (ends, "SystemExit: no such rack"),
        (cancels, "CancelledError"),
        (mumbles, "Mumbled"),
        (empties, "no attribute 'clear'"),
        (lambda nodes, *_: [True] * len(nodes), "expected an array of"),
        (lambda nodes, *_: np.ones(len(nodes) + 1, dtype=np.int64), "expected an array of"),
        (lambda nodes, *_: np.ones(len(nodes)), "but got float64 of shape (4,)"),
    ],
)
def test_failing_plugin_does_not_stop_placement(answer: Callable[..., Any], complaint: str) -> None:
    told: list[str] = []
    world = world_with(SimpleNamespace(filter=answer, score=answer), told)
    world.submit(job("web", replicas=4))
    world.schedule()
    assert nodes_of(world, "web") == ["a", "b", "c", "d"]
    assert complaint in told[0]


def test_replica_without_the_plugin_applies_identically_and_plans_with_the_default_profile() -> None:
    world, other = world_with(Cool()), FSM()
    for index, data in enumerate(world.log, 1):
        other.apply(index, 1, data)
    assert other.digest() == world.state.digest()
    world.state = other
    world.submit(job("web", replicas=4))
    world.schedule()
    assert nodes_of(world, "web") == ["a", "b", "c", "d"]


class Log:
    def __init__(self) -> None:
        self.told: list[dict[str, Any]] = []

    def warning(self, event: str, **fields: Any) -> None:
        self.told.append(fields)

    info = error = warning


def test_installed_packages_provide_profiles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The packages are laid out as an installer would. Unusable profiles are skipped and reported."""
    (tmp_path / "cool_racks.py").write_text("def score(nodes, free, work):\n    return free['cpu'] * 0 + 7\n")
    about = tmp_path / "cool_racks-1.0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: cool-racks\nVersion: 1.0\n")
    entries = ("cool = cool_racks", "spread = cool_racks", "gone = cool_rags", "idle = cool_racks:__name__")
    (about / "entry_points.txt").write_text("\n".join((f"[{PLUGIN_GROUP}]", *entries)))
    monkeypatch.syspath_prepend(str(tmp_path))
    log = Log()
    found = load_profiles(log)
    sys.modules.pop("cool_racks", None)
    assert list(found) == [*BUILT_IN, "cool"]
    assert found["spread"] is BUILT_IN["spread"]
    assert [fields["profile"] for fields in log.told] == ["gone", "idle", "spread"]


def test_slow_plugin_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = EntryPoint("dull", "collections:Counter", PLUGIN_GROUP)
    monkeypatch.setattr(main, "entry_points", lambda group: [entry])
    monkeypatch.setattr(EntryPoint, "load", lambda _: SimpleNamespace(score=lambda nodes, free, work: free["cpu"] * 0))
    monkeypatch.setattr(main, "perf_counter", itertools.count(step=main.PLUGIN_SLOW_S * 2).__next__)
    log, world = Log(), SchedulerWorld()
    world.state = FSM(load_profiles(log))
    world.register("a")
    world.apply(commands.SetProfile("", "dull", 1))
    world.submit(job("web", replicas=4))
    world.schedule()
    assert nodes_of(world, "web") == ["a"] * 4
    assert log.told == [{"profile": "dull", "function": "score", "took_ms": 200}]
