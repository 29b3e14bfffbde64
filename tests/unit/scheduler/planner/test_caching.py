"""A planner with warm caches makes the same decisions as a new one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from hypothesis import example, given, settings
from hypothesis import strategies as st

from scheduler.engine.score_table import ScoreTable
from scheduler.model import commands
from scheduler.model.commands import Placement
from scheduler.model.responses.allocations import Allocation
from scheduler.model.types import (
    Gpus,
    LabelSelector,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    ResolvedJob,
    SpreadConstraint,
    Taint,
    TaintEffect,
)
from scheduler.planner.planner import Planner
from tests.support.budget import examples
from tests.support.scheduler.inherited_places import spec, stop_all, two_nodes
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

NODES = ("a1", "a2", "b1", "b2", "c1")
JOBS = ("web", "api", "db", "etl")

OFFERS = ({}, {"x.io/a": 3}, {"x.io/b": 2})
ALIKE = LabelSelector({"skerry/job": "web"})
RULES = {
    "plain": PlacementRules(),
    "apart": PlacementRules(pod_affinity=PodAffinityRules(required_anti=(PodAffinityTerm("zone", ALIKE),))),
    "near": PlacementRules(pod_affinity=PodAffinityRules(required=(PodAffinityTerm("zone", ALIKE),))),
    "even": PlacementRules(spread=(SpreadConstraint("zone", 1, "DoNotSchedule", ALIKE),)),
}

PROFILES = ("spread", "binpack", "balanced", "fragmentation")

specs = st.builds(
    lambda name, rules, **fields: job(name, rules=RULES[rules], **fields),
    st.sampled_from(JOBS),
    st.sampled_from(["plain", "plain", "plain", "apart", "near", "even"]),
    replicas=st.integers(0, 9),
    cpu_millicores=st.sampled_from([0, 100, 700]),
    memory_bytes=st.sampled_from([0, 1 << 20, 1 << 30]),
    pids=st.sampled_from([0, 10]),
    storage_bytes=st.sampled_from([0, 0, 700]),
    extended=st.sampled_from([{}, {}, {}, {"x.io/a": 1}, {"x.io/b": 2}]),
    ports=st.sampled_from([(), (), (80,)]),
    udp=st.sampled_from([(), (), (), (80,)]),
    priority=st.sampled_from([0, 0, 5]),
    available_min=st.sampled_from([0, 0, 1, 3]),
    node_selector=st.sampled_from([(), (), (("zone", "a"),)]),
    pool=st.sampled_from(["default", "default", "default", "small", "all"]),
    gpu_thousandths=st.sampled_from([0, 0, 0, 300, 700, 1000, 2000]),
    profile=st.sampled_from(["", "", "", *PROFILES]),
)
steps = st.one_of(
    st.tuples(st.just("submit"), specs),
    st.tuples(st.just("plan"), st.integers(1, 12)),
    st.tuples(st.just("plan"), st.integers(1, 12)),
    st.tuples(st.just("apply"), st.booleans()),
    st.tuples(st.just("run"), st.integers(0, 30)),
    st.tuples(st.just("end"), st.integers(0, 30)),
    st.tuples(st.just("stop"), st.sampled_from(JOBS)),
    st.tuples(st.just("cordon"), st.sampled_from(NODES)),
    st.tuples(st.just("taint"), st.sampled_from(NODES)),
    st.tuples(
        st.just("resize"),
        st.tuples(
            st.sampled_from(NODES),
            st.sampled_from([{}, {"x.io/a": 3}, {"x.io/b": 2}]),
            st.sampled_from([1500, 3000]),
            st.sampled_from(["default", "small"]),
        ),
    ),
    st.tuples(
        st.just("overcommit"), st.tuples(st.sampled_from(["default", "small"]), st.sampled_from([None, 100, 150, 200]))
    ),
    st.tuples(st.just("choose"), st.tuples(st.sampled_from(["", "default"]), st.sampled_from(["", *PROFILES]))),
    st.tuples(st.just("wait"), st.integers(1, 40_000)),
    st.tuples(st.just("reserve"), st.integers(10_000, 40_000)),
    st.tuples(st.just("absent"), st.sets(st.sampled_from(NODES)).map(sorted)),
)


on_gpus = st.builds(
    job,
    st.sampled_from(JOBS),
    replicas=st.integers(1, 6),
    cpu_millicores=st.sampled_from([100, 400, 900]),
    gpu_thousandths=st.sampled_from([0, 200, 300, 500, 700, 1000, 2000]),
    profile=st.sampled_from(["", "", "binpack"]),
)
gpu_steps = st.one_of(
    st.tuples(st.just("submit"), on_gpus),
    st.tuples(st.just("plan"), st.integers(1, 6)),
    st.tuples(st.just("plan"), st.integers(1, 6)),
    st.tuples(st.just("apply"), st.booleans()),
    st.tuples(st.just("end"), st.integers(0, 30)),
)


class Twins:
    """Two states with one history: one keeps its planner, the other gets a new one for each plan."""

    def __init__(self) -> None:
        self.worlds = [SchedulerWorld(*NODES, cpu=2000), SchedulerWorld(*NODES, cpu=2000)]
        self.kept = Planner(self.worlds[0].state)
        self.in_flight: list[tuple[Placement, ...]] = []
        self.absent: list[str] = []
        for node in NODES[:3]:
            self.resize((node, OFFERS[1], 3000, "default"))
        for node in NODES:
            self.both(lambda world, node=node: world.apply(commands.SetNodeLabels(node, {"zone": node[0]}, (), 1)))

    def both(self, act: Callable[[SchedulerWorld], object]) -> None:
        for world in self.worlds:
            act(world)

    def step(self, what: str, how: Any) -> None:
        getattr(self, what)(how)

    def submit(self, spec: ResolvedJob) -> None:
        self.both(lambda world: world.submit(spec))

    def plan(self, count: int) -> None:
        """Plan on both states, and propose the first `count` placements."""
        flying = {(made.allocation, made.attempt): made for plan in self.in_flight for made in plan}
        found = [
            planner.plan(world.now_ms, in_flight=flying, absent=tuple(self.absent))
            for planner, world in zip((self.kept, Planner(self.worlds[1].state)), self.worlds, strict=True)
        ]
        assert found[0].placements == found[1].placements
        assert found[0].blocked == found[1].blocked
        if found[0].placements and len(self.in_flight) < 3:
            self.in_flight.append(found[0].placements[:count])

    def apply(self, committed: bool) -> None:
        if self.in_flight:
            plan = self.in_flight.pop(0)
            if committed:
                self.both(lambda world: world.plan(*plan))

    def run(self, number: int) -> None:
        names = self.named("placed")
        if names:
            self.both(lambda world: world.runs(names[number % len(names)]))

    def named(self, *states: str) -> list[str]:
        return [item.id for name in JOBS for item in self.listed(name) if item.state in states]

    def end(self, number: int) -> None:
        names = self.named("placed", "running", "stopping")
        if names:
            name = names[number % len(names)]
            self.both(lambda world: world.ends(name, BAD if number % 2 else OK))

    def listed(self, name: str) -> list[Allocation]:
        shown = job_detail(self.worlds[0].state, f"default/{name}")
        return [] if shown is None else shown.allocations

    def stop(self, name: str) -> None:
        self.both(lambda world: world.stop(name))

    def cordon(self, node: str) -> None:
        entry = self.worlds[0].state.registration(node)
        assert entry is not None
        self.both(lambda world: world.cordon(node, "cordoned" if entry.state == "ready" else "ready"))

    def taint(self, node: str) -> None:
        taint = Taint("k", "", TaintEffect.PREFER_NO_SCHEDULE)
        self.both(lambda world: world.apply(commands.SetNodeTaints(node, (taint,), (), world.now_ms)))

    def resize(self, offer: tuple[str, dict[str, int], int, str]) -> None:
        node, extended, cpu, pool = offer
        gpus = Gpus(len(extended) * 2, "x")
        self.both(lambda world: world.register(node, cpu=cpu, storage=2000, extended=extended, pool=pool, gpus=gpus))

    def overcommit(self, factor: tuple[str, int | None]) -> None:
        pool, percent = factor
        self.both(lambda world: world.overcommit(pool, percent, percent))

    def choose(self, choice: tuple[str, str]) -> None:
        self.both(lambda world: world.apply(commands.SetProfile(*choice, world.now_ms)))

    def reserve(self, time_ms: int) -> None:
        self.wait(time_ms)
        self.both(lambda world: world.apply(commands.Reserve(world.now_ms)))

    def wait(self, time_ms: int) -> None:
        for world in self.worlds:
            world.now_ms += time_ms


WITH_PORT = [("submit", job("web")), ("plan", 1), ("submit", job("web", replicas=9, ports=(80,)))]
"""What is in flight has no port, but the job has one by now."""


OFFERED_MORE = [
    ("submit", job("web", replicas=9, cpu_millicores=1500)), ("plan", 12), ("apply", True),
    ("overcommit", ("default", 200)), ("plan", 12),
]  # fmt: skip
"""Where nothing but the pool's factor has changed since nothing fitted any more."""


ENDS_ANYWAY = [
    ("submit", job("etl")), ("submit", job("db", replicas=5, ports=(80,), priority=5)), ("plan", 12), ("apply", True),
    ("submit", job("web", ports=(80,), priority=1)), ("plan", 12), ("stop", "db"), ("plan", 12),
]  # fmt: skip
"""Where whoever has all the ports, and may not be displaced, was told to stop since."""


CAME_BACK = [
    ("submit", job("web", replicas=6, gpu_thousandths=2000)), ("plan", 12), ("apply", True), ("end", 1),
    ("reserve", 20_000), ("absent", ["a1"]), ("plan", 12), ("absent", []), ("plan", 12),
]  # fmt: skip
"""Where room is kept on a node that was absent when it was last looked at."""


@example(WITH_PORT)
@example(OFFERED_MORE)
@example(CAME_BACK)
@example(ENDS_ANYWAY)
@settings(max_examples=examples(120), deadline=None)
@given(st.lists(steps, min_size=5, max_size=40))
def test_caches_change_no_decision(history: list[tuple[str, Any]]) -> None:
    twins = Twins()
    for what, how in history:
        if what == "absent":
            twins.absent = how
        else:
            twins.step(what, how)
    twins.plan(12)


OTHER_DEVICES = [
    *(("submit", job(name, gpu_thousandths=gpu)) for name, gpu in (("etl", 0), ("web", 500), ("api", 200))),
    ("plan", 1),
    ("submit", job("etl", replicas=2)),
    *[("plan", 1)] * 3,
    ("submit", job("etl", replicas=2, gpu_thousandths=300)),
]
"""What is in flight is booked in another order once one of it no longer holds, and so on other devices."""


@example(OTHER_DEVICES)
@settings(max_examples=examples(150), deadline=None)
@given(st.lists(gpu_steps, min_size=10, max_size=50))
def test_gpu_caches_change_no_decision(history: list[tuple[str, Any]]) -> None:
    """With the fragmentation profile, allocating one device changes the score of the others."""
    twins = Twins()
    for node in NODES:
        twins.both(lambda world, node=node: world.register(node, cpu=3000, gpus=Gpus(4, "x")))
    twins.choose(("", "fragmentation"))
    for what, how in history:
        twins.step(what, how)
    twins.plan(12)


def test_node_is_rescored_when_another_device_is_assigned() -> None:
    """An allocation exits. Another replica's placement takes its CPU and memory, but not its GPUs."""
    world = SchedulerWorld()
    world.register("a", gpus=Gpus(2, "x"))
    world.submit(job("old", gpu_thousandths=500))
    world.schedule()
    ledger, nodes = ScoreTable(world.state.cluster_view()).cache, world.state.store.nodes
    ledger.gpus()
    seen = ledger.log.end
    world.ends("default/old.0")
    world.stop("old")
    world.submit(job("new", gpu_thousandths=200))
    world.schedule()
    assert ledger.sync(nodes.capacities, nodes.present(()), nodes.gpus.free(1))
    assert ledger.log.since(seen) == []
    assert ledger.gpus().tolist() == [[800, 1000]]
    assert ledger.log.since(seen) == [0]


def test_cache_is_rebuilt_only_if_many_nodes_have_changed() -> None:
    world = SchedulerWorld()
    for number in range(32):
        world.register(f"n{number}")
    cache, nodes = ScoreTable(world.state.cluster_view()).cache, world.state.store.nodes
    with patch("scheduler.engine.assume_cache._REBUILD_NODES_MIN", 0):
        for name, replicas, is_updated in (("few", 4, True), ("many", 5, False)):
            world.submit(job(name, replicas=replicas))
            world.schedule()
            assert cache.sync(nodes.capacities, nodes.present(()), None) is is_updated


class LongQueue(Twins):
    """Two equal states, of which only one keeps its planner."""

    def plan(self, count: int) -> None:
        """Plan and commit until no more allocations can be placed."""
        for _ in range(DRAFTS_MAX):
            made = self.kept.plan(self.worlds[0].now_ms, limit=count, absent=tuple(self.absent))
            self.both(lambda world, made=made: made.placements and world.plan(*made.placements))
            if not made.placements and not made.more:
                return
        raise AssertionError("it never comes to rest")

    def at_rest(self) -> None:
        """Check with a new planner that the remaining pending allocations fit nowhere."""
        self.plan(12)
        fresh, world = Planner(self.worlds[1].state), self.worlds[1]
        more = True
        while more:
            made = fresh.plan(world.now_ms, absent=tuple(self.absent))
            assert made.placements == ()
            more = made.more


DRAFTS_MAX = 500
large = st.builds(
    lambda name, rules, **fields: job(name, rules=RULES[rules], **fields),
    st.sampled_from(JOBS),
    st.sampled_from([*["plain"] * 12, "apart", "even"]),
    replicas=st.integers(3, 9),
    cpu_millicores=st.sampled_from([700, 700, 1500]),
    priority=st.sampled_from([0, 0, 0, 5]),
    gang=st.sampled_from([False, False, True]),
    gpu_thousandths=st.sampled_from([0, 0, 0, 1000]),
    available_min=st.sampled_from([0, 0, 1]),
    node_selector=st.sampled_from([(), (), (("zone", "a"),)]),
)
crowding = st.one_of(
    *[st.tuples(st.just("submit"), large)] * 3, *[st.tuples(st.just("end"), st.integers(0, 30))] * 3, steps
)


NEAR_A_NOMINEE = [
    ("submit", job("db", replicas=5, ports=(80,))), ("submit", job("etl", rules=RULES["near"])),
    ("submit", job("web", ports=(80,), priority=5)),
]  # fmt: skip
"""A nominated allocation does not satisfy pod affinity yet: apply would reject one plan after another."""


@example(NEAR_A_NOMINEE)
@settings(max_examples=examples(60), deadline=None)
@given(st.lists(crowding, min_size=20, max_size=40))
def test_jobs_blocked_in_a_long_queue_are_not_lost(history: list[tuple[str, Any]]) -> None:
    with patch("scheduler.planner.blocked.LONG_QUEUE_JOBS", 1):
        twins = LongQueue()
        for what, how in history:
            if what == "absent":
                twins.absent = how
            elif what != "apply":
                twins.step(what, how)
            twins.at_rest()


def test_attempt_with_unknown_outcome_and_its_successor_may_both_be_in_flight() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job())
    world.submit(job("other"))
    planner = Planner(world.state)
    older, newer = (world.at("default/web.0", f"a{attempt}", attempt=attempt) for attempt in (1, 2))
    both = {("default/web.0", 1): older, ("default/web.0", 2): newer}
    for flying in (both, {("default/web.0", 2): newer}):
        assert [placement.allocation for placement in planner.plan(world.now_ms, in_flight=flying).placements] == [
            "default/other.0"
        ]
    assert len(planner.plan(world.now_ms).placements) == 2


def test_in_flight_plan_may_name_a_garbage_collected_victim() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("db", cpu_millicores=3000))
    world.schedule()
    world.submit(job("web", cpu_millicores=3000, priority=5, rules=RULES["apart"]))
    doubtful = {("default/api.0", 1): Placement("default/api.0", 1, 1, "a1", 1, (("default/gone.0", 2),))}
    (made,) = Planner(world.state).plan(world.now_ms, in_flight=doubtful).placements
    assert [name for name, _ in made.victims] == ["default/db.0"]


def test_job_that_was_blocked_while_its_attempt_was_skipped_is_retried_afterwards() -> None:
    world = two_nodes(spec("web", 600), quota=600)
    world.submit(spec("web", 600, release=2))
    stop_all(world)
    assert world.planner.plan(world.now_ms, skip={("default/web.0", 2)}).placements == ()
    world.submit(spec("other", 600))
    assert "default/web" in world.planner.plan(world.now_ms, skip={("default/web.0", 2)}).blocked
    assert world.settle() == ["web.0"]
