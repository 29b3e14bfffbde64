"""Site scores, site data in the state, and waiting for a cleaner hour."""

from __future__ import annotations

import random

import pytest

from scheduler.engine.selection import place
from scheduler.errors import JobFileError
from scheduler.explain.placement import explain
from scheduler.features.sites.table import SiteTable
from scheduler.jobspec.diff import diff_jobs
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.features.sites import (
    CARBON_STALE_MS,
    DAY_MS,
    HOUR_MS,
    KEPT_POINTS_MAX,
    SITE_LABEL,
    CarbonSeries,
    NodeFacts,
    PowerCurve,
    Price,
)
from scheduler.model.limits import SITES_MAX
from scheduler.model.responses.explain import NodeScore
from scheduler.planner.planner import Planner
from scheduler.state.apply.placement.reservation import reservation_due
from scheduler.state.views import request_for
from tests.support.api_calls import as_json
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.snapshots import restored

NOW_MS = 20_000 * DAY_MS
FLEXIBLE = {"kind": "batch", "deadline": "12h", "estimated_run_time": "1h", "resources": {"requests": {"cpu": "4"}}}


def spec(name: str = "web", placement: dict | None = None, **fields):
    return resolve_object({"name": name, "command": ["/bin/true"], "placement": placement, **fields})


def flexible(name: str = "flexible", carbon: int = 0, **fields):
    return spec(name, {"wait_for_cleaner_hour": True, "weights": {"carbon": carbon}}, **FLEXIBLE | fields)


def hourly(from_ms: int, values) -> CarbonSeries:
    return CarbonSeries(tuple(from_ms + hour * HOUR_MS for hour in range(len(values))), tuple(map(float, values)))


def publish(world: SchedulerWorld, site: str, carbon: CarbonSeries | None = None, forecast: CarbonSeries | None = None):
    return world.apply(commands.SetSite(site, None, carbon, forecast, world.now_ms))


def scores(world: SchedulerWorld, name: str = "web") -> dict[str, NodeScore]:
    return {row.node: row for row in explain(world.state, f"default/{name}", world.now_ms).scores}


def waits_h(world: SchedulerWorld, name: str = "flexible") -> float:
    return max(0, world.state.store.jobs.by_id[f"default/{name}"].delay.until_ms - world.now_ms) / HOUR_MS


@pytest.fixture
def world() -> SchedulerWorld:
    """Five nodes, each at its own site, and each the best by one score."""
    world = SchedulerWorld()
    world.now_ms = NOW_MS
    for name in ("latency", "data", "cost", "energy", "carbon"):
        world.register(name)
        price = Price(9, "reserved") if name == "cost" else Price(1)
        facts = NodeFacts(name, price, PowerCurve((10, 50 if name == "energy" else 200)))
        assert world.apply(commands.SetNodeFacts((name,), facts, False)).ok
        measured = hourly(NOW_MS, [50 if name == "carbon" else 400])
        world.apply(commands.SetSite(name, {"eu": 5 if name == "latency" else 90}, measured, None, NOW_MS))
    return world


@pytest.fixture
def solar() -> SchedulerWorld:
    """One node. On each of the last three days, the hour from 06:00 was the cleanest, and then that from 09:00."""
    world = SchedulerWorld()
    world.now_ms = NOW_MS
    world.register("a1", labels={SITE_LABEL: "west"})
    day = [{6: 100, 9: 200}.get(hour, 400) for hour in range(24)]
    publish(world, "west", hourly(NOW_MS - 3 * DAY_MS, [*day * 3, 400]))
    return world


@pytest.mark.parametrize("profile", ["spread", "binpack"])
@pytest.mark.parametrize("score", ["latency", "data", "cost", "energy", "carbon"])
def test_each_weight_selects_the_node_that_is_best_by_it(world: SchedulerWorld, score: str, profile: str):
    placement = {"weights": {score: 100}, "clients": {"eu": 1, "unknown": 5}, "data": {"data": 1}}
    world.submit(spec(placement=placement, replicas=3, schedulerName=profile))
    assert [placement.node for placement in Planner(restored(world.state)).plan(NOW_MS).placements] == [score] * 3
    best = next(iter(scores(world).values()))
    assert (best.node, best.parts[score], list(best.values)) == (score, best.of, [score])


def test_the_larger_weight_wins_and_one_planner_tells_the_jobs_apart(world: SchedulerWorld):
    world.submit(spec("near", {"weights": {"latency": 100, "cost": 30}, "clients": {"eu": 1}}))
    world.submit(spec("thrifty", {"weights": {"latency": 30, "cost": 100}, "clients": {"eu": 1}}))
    assert {placement.allocation: placement.node for placement in Planner(world.state).plan(NOW_MS).placements} == {
        "default/near.0": "latency",
        "default/thrifty.0": "cost",
    }


def test_missing_data_gets_the_mean_score_and_stale_data_none(world: SchedulerWorld):
    world.register("bare")
    world.submit(spec(placement={"weights": {"carbon": 100}}))
    rows = scores(world)
    known = [row.parts["carbon"] for node, row in rows.items() if node != "bare"]
    assert rows["bare"].parts["carbon"] == pytest.approx(sum(known) / 5, abs=1)
    world.now_ms += CARBON_STALE_MS
    assert {("carbon" in row.parts, row.values["carbon"]) for row in scores(world).values()} == {(False, "no data")}


def test_cached_scores_follow_updates_and_the_clock(world: SchedulerWorld):
    rng, planner = random.Random(0), Planner(world.state)
    for number in range(18):
        site = rng.choice(list(world.state.store.nodes.slot_of))
        if number % 3 == 0:
            publish(world, site, forecast=hourly(world.now_ms, [rng.randrange(500) for _ in range(9)]))
        elif number % 3 == 1:
            world.now_ms += HOUR_MS
        else:
            world.apply(commands.SetNodeFacts((site,), NodeFacts(price=Price(rng.random())), False))
        world.submit(spec(f"j{number}", {"weights": {"carbon": 100, "cost": 40}}))
        view = restored(world.state).cluster_view(now_ms=world.now_ms)
        expected = place(view, request_for(world.state.store.jobs.by_id[f"default/j{number}"], view.resources))
        (placement,) = planner.plan(world.now_ms).placements
        assert placement.node == expected.node
        world.plan(placement)


def test_site_data_is_bounded_and_measurements_from_the_future_are_dropped(world: SchedulerWorld):
    minutes = range(NOW_MS - 4000 * 60_000, NOW_MS + 4000 * 60_000, 60_000)
    series = CarbonSeries(tuple(minutes), (1.0,) * len(minutes))
    publish(world, "cost", series, series)
    site = restored(world.state).store.feature(SiteTable).named.get("cost")
    assert len(site.carbon.times_ms) == len(site.forecast.times_ms) == KEPT_POINTS_MAX
    assert site.carbon.times_ms[-1] == site.forecast.times_ms[0] == NOW_MS
    codes = [publish(world, f"s{number}").code for number in range(SITES_MAX - 4)]
    assert (codes[-2], codes[-1]) == ("", "too-many-sites")


def test_node_facts_change_atomically_and_are_removed_with_the_node(world: SchedulerWorld):
    facts = world.state.store.feature(SiteTable).facts
    assert world.apply(commands.SetNodeFacts(("cost", "typo"), NodeFacts("x"), False)).code == "no-such-node"
    assert facts("cost").site == "cost"
    world.apply(commands.SetNodeFacts(("cost",), NodeFacts("x"), False))
    assert (facts("cost").site, facts("cost").price) == ("x", Price(9, "reserved"))
    world.lose("cost")
    assert world.apply(commands.RemoveNode("cost", NOW_MS)).ok
    assert facts("cost") == NodeFacts()


def test_flexible_job_waits_for_the_hour_that_was_cleanest_on_previous_days(solar: SchedulerWorld):
    solar.submit(flexible())
    assert not Planner(restored(solar.state)).plan(NOW_MS).placements
    assert "100 g CO2/kWh expected instead of 400" in explain(solar.state, "default/flexible", NOW_MS).reason
    solar.now_ms += HOUR_MS
    if reserve := reservation_due(solar.state.store, solar.now_ms):
        solar.apply(reserve)
    assert waits_h(solar) == 5
    solar.now_ms += 5 * HOUR_MS
    assert len(solar.schedule().placed) == 1


def test_jobs_take_the_next_cleanest_hour_that_has_room(solar: SchedulerWorld):
    solar.submit(flexible("first"))
    solar.apply(commands.SubmitJobs(((flexible("second"), -1),), "all", NOW_MS))
    solar.submit(flexible("third"))
    assert [waits_h(solar, name) for name in ("first", "second", "third")] == [6, 9, 0]


def test_job_does_not_wait_beyond_its_deadline_or_on_stale_data(solar: SchedulerWorld):
    solar.submit(flexible("urgent", deadline="7h"))
    solar.stop("urgent")
    solar.now_ms += DAY_MS
    solar.submit(flexible("stale"))
    assert waits_h(solar, "urgent") == waits_h(solar, "stale") == 0


def test_measurements_of_the_future_do_not_change_the_choice(solar: SchedulerWorld):
    publish(solar, "west", hourly(NOW_MS, [400, 400, 1]))
    solar.submit(flexible())
    assert waits_h(solar) == 6


def test_new_forecast_moves_or_ends_a_delay(solar: SchedulerWorld):
    solar.submit(flexible())
    publish(solar, "west", forecast=hourly(NOW_MS, [400, 400, 10, *[400] * 10]))
    assert waits_h(solar) == 2
    publish(solar, "west", forecast=hourly(NOW_MS, [400] * 13))
    assert len(solar.schedule().placed) == 1


def test_job_waits_for_a_small_saving(solar: SchedulerWorld):
    publish(solar, "west", forecast=hourly(NOW_MS, [400, 400, 400, 396, *[400] * 9]))
    solar.submit(flexible())
    assert waits_h(solar) == 3


def test_job_waits_only_for_sites_that_it_would_use(solar: SchedulerWorld):
    solar.register("a2", labels={SITE_LABEL: "hydro"})
    publish(solar, "hydro", forecast=hourly(NOW_MS, [20] * 13))
    solar.submit(flexible("anywhere", carbon=100))
    solar.submit(flexible("pinned", carbon=100, nodeSelector={SITE_LABEL: "west"}))
    assert (waits_h(solar, "anywhere"), waits_h(solar, "pinned")) == (0, 6)


def test_each_run_of_a_periodic_job_waits(solar: SchedulerWorld):
    solar.submit(flexible(schedule="0 1 * * *"))
    solar.now_ms += HOUR_MS
    solar.apply(commands.StartRuns((commands.Run("default/flexible", 1, solar.now_ms),), solar.now_ms))
    assert waits_h(solar) == 5
    assert not Planner(solar.state).plan(solar.now_ms).placements


@pytest.mark.parametrize(
    ("placement", "fields", "named"),
    [
        ({"weights": {"latency": 1}}, {}, "placement.clients"),
        ({"weights": {"data": 1}}, {}, "placement.data"),
        ({"weights": {"cost": 101}}, {}, "placement.weights.cost"),
        ({"clients": {"eu": float("nan")}}, {}, "placement.clients"),
        ({"wait_for_cleaner_hour": True}, {}, "needs a deadline"),
        ({"wait_for_cleaner_hour": True}, FLEXIBLE | {"depends_on": ["db"]}, "depends_on"),
    ],
)
def test_incomplete_preferences_are_rejected(placement: dict, fields: dict, named: str):
    with pytest.raises(JobFileError, match=named):
        spec(placement=placement, **fields)


def test_plan_names_a_changed_weight():
    before, after = (spec(placement={"weights": {"cost": weight}}) for weight in (1, 2))
    assert as_json(diff_jobs(before, after)) == [{"field": "placement.weights.cost", "before": 1, "after": 2}]
