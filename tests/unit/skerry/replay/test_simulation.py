"""Replays small enough to compute by hand."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from scheduler.model import commands
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.features.sites import CarbonSeries, NodeFacts, PowerCurve, Price, Site, Weights
from scheduler.model.resources import Overcommit
from scheduler.model.types import Taint, TaintEffect
from scheduler.state.apply.placement.reservation import reservation_due
from skerry.errors import UsageError
from skerry.replay import simulation
from skerry.replay.description import Description, Node
from skerry.replay.meter import HOUR_MS
from skerry.replay.policies import Job, Policy
from skerry.replay.report import render
from skerry.replay.reservations import POLL_MS, pass_after
from skerry.replay.simulation import Replay
from skerry.replay.summary import comparison, summarise
from skerry.replay.workloads import Arrival, Workload
from tests.support.budget import sample, slow

START_MS = Description(nodes=()).start_ms
NODE = Node(4000, 1 << 34)
SITE = Site("north", {"europe": 20}, CarbonSeries((START_MS, START_MS + HOUR_MS), (100, 300)))


def batch(name: str, submit_s: int, run_s: int, cores: int, replicas: int = 1) -> Arrival:
    job = Job(number=0, name=name, kind="batch", cpu_millicores=1000 * cores, replicas=replicas, region="europe")
    return Arrival(job, 1000 * submit_s, 1000 * run_s)


def service(name: str, *usage: float) -> Arrival:
    return Arrival(Job(number=0, name=name, cpu_millicores=4000), 0, usage=np.array(usage, dtype=np.float32))


def start(*arrivals: Arrival, nodes: tuple[Node, ...] = (NODE,), off: bool = False, **options: Any) -> Replay:
    policy = Policy(name="test", power_off_idle=off)
    return Replay(Description(nodes=nodes, **options), Workload(arrivals), policy)


def test_jobs_wait_for_capacity_and_run_for_their_exact_time() -> None:
    replay = start(batch("a", 0, 100, 4), batch("gang", 10, 50, 4, replicas=2), nodes=(NODE, NODE)).run()
    times = [(outcome.started_ms, outcome.finished_ms) for outcome in replay.outcomes.values()]
    assert times == [(0, 100_000), (100_000, 150_000)]
    figures = summarise(replay).figures
    assert figures["wait_mean_s"] == 45
    assert figures["cpu_used_percent"] == pytest.approx(100 * (4 * 100 + 8 * 50) / (8 * 300))
    assert not replay.cluster.running


@pytest.mark.parametrize("run_s", [1_800, 3 * 86_400])
@pytest.mark.parametrize("nodes", [1, 3])
def test_large_jobs_and_gangs_start_in_a_stream_of_small_jobs_of_any_length(run_s: int, nodes: int) -> None:
    small = [batch(f"s{number}", run_s * 2 // 3 * number, run_s, 1) for number in range(30)]
    large = [batch(f"large{number}", 60 + number, 60, 4, replicas=nodes) for number in range(3)]
    replay = start(small[0], *large, *small[1:], nodes=(NODE,) * nodes, interval_ms=1000 * run_s).run()
    assert all(outcome.finished_ms for outcome in replay.outcomes.values())
    assert max(replay.outcomes[f"default/large{number}"].started_ms for number in range(3)) < 4_000 * run_s


@pytest.mark.parametrize("options", [{}, slow({"estimates": True}), slow({"deadlines": True})])
@pytest.mark.parametrize("seed", sample(range(12), in_ci=[0]))
def test_skipping_passes_changes_no_start_time(options: Any, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, arrivals = random.Random(seed), [batch(f"vain{cores}", 0, 1, cores) for cores in range(5, 14)]
    for number in range(16):
        arrival = batch(f"j{number}", 23 * number, rng.randint(20, 150), rng.randint(1, 4), rng.choice((1, 1, 2)))
        timed = replace(arrival.job, estimate_s=rng.randint(20, 150), deadline_s=rng.choice((None, 400)))
        arrivals.append(replace(arrival, job=timed))

    def starts() -> list[int | None]:
        policy = Policy(name="test", reservation_delay_s=200, **options)
        replay = Replay(Description(nodes=(NODE, NODE)), Workload(arrivals), policy).run()
        return [outcome.started_ms for outcome in replay.outcomes.values()]

    def every_pass(store: Any, now_ms: int, until_ms: int, delay_ms: int) -> commands.Reserve | None:
        times_ms = range(pass_after(now_ms), until_ms + 1, POLL_MS)
        return next(filter(None, (reservation_due(store, time_ms, delay_ms) for time_ms in times_ms)), None)

    skipping = starts()
    monkeypatch.setattr(simulation, "next_reserve", every_pass)
    assert skipping == starts()
    monkeypatch.setattr(simulation, "next_reserve", lambda *_: None)
    assert skipping != starts(), "otherwise this shows nothing"


@pytest.mark.parametrize("interval_ms", [7_000, HOUR_MS])
def test_rebalancer_acts_as_soon_as_a_leader_whatever_the_interval(interval_ms: int) -> None:
    services = [Arrival(Job(number=0, name=name, cpu_millicores=1000), 0, 900_000) for name in "ab"]
    policy = Policy(name="test", rebalance=RebalancePolicy(strategies=("defragment",)))
    description = Description(nodes=(NODE, NODE), interval_ms=interval_ms)
    replay = Replay(description, Workload([*services, batch("large", 71, 10, 4)]), policy).run()
    assert [outcome.finished_ms for outcome in replay.outcomes.values()] == [900_000, 900_000, 95_000]


def test_jobs_that_cannot_run_are_counted_and_do_not_hold_up_the_end() -> None:
    result = summarise(start(batch("wide", 0, 1, 1, replicas=300), batch("big", 0, 1, 5), batch("ok", 0, 0, 1)).run())
    assert [result.figures[f"jobs_{name}"] for name in ("started", "refused", "never_started")] == [1, 1, 1]
    assert "a gang has at most" in result.first_refusal


@pytest.mark.parametrize(
    ("off", "billing", "cost", "idle_watts"),
    [(False, "on-demand", 4, 100), (True, "on-demand", 2, 0), (True, "reserved", 4, 0)]
)  # fmt: skip
def test_cost_energy_carbon_and_latency(off: bool, billing: Any, cost: float, idle_watts: float) -> None:
    node = Node(4000, 1 << 34, facts=NodeFacts("north", Price(1, billing), PowerCurve((100, 180, 200))))
    replay = start(batch("a", 0, 7200, 1), nodes=(node, node), off=off, sites={"north": SITE}, duration_ms=2 * HOUR_MS)
    figures, kilowatts = summarise(replay.run()).figures, (140 + idle_watts) / 1000
    assert [figures[name] for name in ("cost", "energy_kwh", "carbon_kg", "latency_ms")] == pytest.approx(
        [cost, 2 * kilowatts, kilowatts * (0.1 + 0.3), 20]
    )
    assert figures["imbalance_percent"] == (0 if off else 12.5)


def test_figure_is_missing_unless_all_its_data_is_there() -> None:
    node = Node(4000, 1 << 34, facts=NodeFacts("north", Price(1), PowerCurve((100, 200))))
    options = {"sites": {"north": SITE}, "interval_ms": HOUR_MS}
    figures = summarise(start(batch("a", 0, 9, 4, replicas=2), nodes=(node, NODE), **options).run()).figures
    assert [figures[name] for name in ("cost", "energy_kwh", "carbon_kg", "latency_ms")] == [None] * 4
    figures = summarise(start(batch("a", 0, 9 * 3600, 4), nodes=(node,), **options).run()).figures
    assert figures["energy_kwh"]
    assert figures["carbon_kg"] is None


def test_demand_beyond_a_nodes_capacity_is_unserved() -> None:
    replay = start(service("a", 1, 0.25), service("b", 0.5, 0.25), overcommit=Overcommit(200))
    replay.step()
    assert replay.observe().allocation_cpu == pytest.approx({"default/a.0": 4000 * 2 / 3, "default/b.0": 4000 / 3})
    assert summarise(replay.run()).figures["unserved_percent"] == 25
    assert replay.elapsed_ms == 600_000


def test_observation_does_not_depend_on_the_future() -> None:
    def seen(later: float) -> list[str]:
        site = Site("north", carbon=CarbonSeries((START_MS, START_MS + 600_001), (100, later)))
        arrivals = service("a", 0.5, 0.25, later), batch("b", 0, round(1000 + 1000 * later), 1)
        replay, observations = start(*arrivals, nodes=(NODE, NODE), sites={"north": site}), []
        while not replay.done:
            observations.append(repr(replay.observe()))
            replay.step()
        return [*observations, repr(replay.observe())]

    assert seen(0)[:3] == seen(1)[:3]
    assert seen(0)[3] != seen(1)[3]


@pytest.mark.parametrize(("profile", "nodes_on"), [("spread", 2), ("binpack", 1)])
def test_profile_can_change_between_steps(profile: str, nodes_on: int) -> None:
    replay = start(batch("a", 0, 900, 1), batch("b", 300, 900, 1), nodes=(NODE, NODE), off=True)
    replay.step()
    replay.cluster.set_profile(profile)
    assert replay.step().nodes_on == nodes_on
    with pytest.raises(UsageError):
        replay.cluster.set_profile("best")


def test_restart_on_another_node_is_a_move_and_takes_the_load_along() -> None:
    replay = start(service("a", 1, 1, 1), nodes=(NODE, NODE))
    replay.step()
    slot = replay.cluster.running["default/a.0"].slot
    taint = Taint("broken", "", TaintEffect.NO_EXECUTE)
    assert replay.cluster.apply(commands.SetNodeTaints(f"node-{slot}", (taint,), (), replay.cluster.now_ms)).ok
    assert replay.step().moves == 1
    assert replay.observe().node_cpu.tolist() == [4000 * slot, 4000 * (1 - slot)]


def test_replay_with_too_many_intervals_is_refused() -> None:
    with pytest.raises(UsageError, match="intervals"):
        start(batch("a", 10**8, 1, 1), interval_ms=1000)


def test_report_shows_the_change_and_escapes_text() -> None:
    replays = [start(batch("a", 0, 900, 1), nodes=(NODE, NODE), off=off, duration_ms=900_000) for off in (False, True)]
    results = [summarise(replay.run()) for replay in replays]
    assert {figure.label: cells for figure, cells in comparison(results)}["Nodes on"] == [("2.0", None), ("1.0", -50)]
    page = render("<b>", replays[0].description, results[1:], ["<i>x"])
    assert "<b>" not in page
    assert "<i>x" not in page
    assert "Every node needs a price." in page


def test_site_policies_follow_clients_and_yesterdays_carbon_but_never_the_future() -> None:
    grams = {-21: 100, 5: 1}  # the fourth hour was clean yesterday, and the sixth will be cleaner today
    hours = range(-24, 24)
    carbon = CarbonSeries(tuple(START_MS + h * HOUR_MS for h in hours), tuple(grams.get(h, 400) for h in hours))
    sites = {"far": Site("far", {"europe": 90}, carbon), "north": replace(SITE, carbon=carbon)}
    description = Description(nodes=tuple(replace(NODE, facts=NodeFacts(name)) for name in sites), sites=sites)
    arrivals = [batch(name, 0, 3600, 1) for name in "abc"]
    arrivals = [
        replace(arrival, job=replace(arrival.job, estimate_s=3600, deadline_s=12 * 3600)) for arrival in arrivals
    ]
    policy = Policy(name="green", weights=Weights(latency=100), wait_for_cleaner_hour=True)
    replay = Replay(description, Workload(arrivals), policy).run()
    assert [outcome.started_ms for outcome in replay.outcomes.values()] == [3 * HOUR_MS] * 3
    assert summarise(replay).figures["latency_ms"] == 20
