"""The recommender against the definition of Kubernetes' algorithm, and the predictor's history."""

from __future__ import annotations

from random import Random
from typing import Any

import msgspec
import pytest

from scheduler.features.autoscaling.measurements import Measurements
from scheduler.features.autoscaling.recommender import Recommender
from scheduler.model.features.autoscaling import Autoscaling, MetricStatus, Predictive
from scheduler.model.features.traffic import ServiceTraffic
from scheduler.usage.forecast import MAX_HISTORY_STEPS, History
from scheduler.usage.predictor import Predictor

AT_ONCE = {"stabilizationWindowSeconds": 0}


def recommender(low: int = 1, up: Any = None, down: Any = AT_ONCE) -> Recommender:
    behavior = {"scaleUp": up or {}, "scaleDown": down}
    return Recommender(msgspec.convert({"minReplicas": low, "maxReplicas": 100, "behavior": behavior}, Autoscaling))


def reading(total: float, name: str = "requests", missing: str = "") -> MetricStatus:
    return MetricStatus(name, "", total, 10.0, missing)


def follow(made: Recommender, replicas: int, loads: list[float]) -> list[int]:
    """Return the count after each second."""
    counts = []
    for now_s, load in enumerate(loads):
        counts.append(replicas := made.recommend(now_s, replicas, [reading(load)]).replicas)
    return counts


@pytest.mark.parametrize(("load", "count"), [(89, 9), (90, 10), (110, 10), (111, 12), (0, 1), (10_000, 20)])
def test_count_is_the_load_over_the_target_outside_the_tolerance(load: float, count: int) -> None:
    assert follow(recommender(), 10, [load]) == [count]


def test_reason_names_the_bound_rather_than_a_window_that_changes_nothing() -> None:
    assert recommender(2, down={}).recommend(0, 2, [reading(5)]).reason.endswith("minReplicas is 2")
    assert "stabilisation window" in recommender(2, down={}).recommend(0, 3, [reading(5)]).reason


def test_metric_with_the_highest_replica_count_wins() -> None:
    found = recommender().recommend(0, 4, [reading(20), reading(60, "cpu")])
    assert (found.replicas, found.reason[:3]) == (6, "cpu")


def test_default_scale_up_is_four_or_double_every_15_seconds() -> None:
    assert follow(recommender(), 1, [5000] * 76)[::15] == [5, 10, 20, 40, 80, 100]


@pytest.mark.parametrize(("select", "counts"), [("Max", [72, 64, 57]), ("Min", [76, 72, 68]), ("Disabled", [80] * 3)])
def test_scale_down_policies(select: str, counts: list[int]) -> None:
    policies = [
        {"type": "Pods", "value": 4, "periodSeconds": 60},
        {"type": "Percent", "value": 10, "periodSeconds": 60},
    ]
    found = follow(recommender(down=AT_ONCE | {"policies": policies, "selectPolicy": select}), 80, [100] * 180)
    assert found == [count for count in counts for _ in range(60)]


def test_windows_keep_the_first_count_and_ignore_short_changes() -> None:
    window = {"stabilizationWindowSeconds": 3}
    loads = [10, 10, 10, 10, 50, 50, 10, 30, 50, 50, 50, 10, 10, 10]
    assert follow(recommender(up=window, down=window), 4, loads) == [4, 4, 4, 1, 1, 1, 1, 1, 1, 3, 5, 5, 5, 1]


def test_count_set_by_hand_is_kept_for_one_window() -> None:
    made = recommender(down={"stabilizationWindowSeconds": 5})
    follow(made, 1, [10] * 10)
    assert [made.recommend(now_s, 8, [reading(10)]).replicas for now_s in (10, 14, 15)] == [8, 8, 1]


def test_idle_service_scales_to_zero_and_a_queued_request_wakes_it_at_once() -> None:
    made = recommender(0, up={"stabilizationWindowSeconds": 60, "selectPolicy": "Disabled"})
    assert made.recommend(0, 1, [reading(0), reading(0.1, "cpu")]).replicas == 0
    assert made.recommend(1, 0, [reading(0), reading(0, "cpu")], in_use=True).replicas == 1


def test_forecast_adds_replicas_but_never_removes_any() -> None:
    assert recommender().recommend(0, 2, [reading(20)], forecast=45).replicas == 5
    assert recommender().recommend(0, 2, [reading(20)], forecast=0).replicas == 2


@pytest.mark.parametrize("seed", range(10))
def test_scale_down_needs_complete_readings_throughout_its_window(seed: int) -> None:
    rng, made = Random(seed), recommender(0, down={"stabilizationWindowSeconds": 4})
    replicas, unknown_s, downs = 5, 0, 0
    for now_s in range(500):
        missing, hold = "silent" * (rng.random() < 0.1), "rollout" * (rng.random() < 0.05)
        unknown_s = now_s if missing or hold else unknown_s
        metrics = [reading(rng.choice((0, 0, 10, 90))), reading(0, "cpu", missing)]
        before, replicas = replicas, made.recommend(now_s, replicas, metrics, hold=hold).replicas
        assert replicas >= before or now_s - unknown_s >= 4
        downs += replicas < before
    assert downs


def test_idle_gateway_differs_from_a_silent_one_and_duplicates_do_not_inflate_the_rate() -> None:
    seen = Measurements()
    for now_s in (0, 1, 1):
        seen.add_report(now_s, "busy", 1.0, [ServiceTraffic(service="a/web", requests=10, queued=2)])
    seen.add_report(3, "idle", 1.0, [])
    seen.expire(3)
    assert (seen.traffic({"a/web": 0.5}).requests_per_s, seen.missing_gateways(["busy", "idle"])) == (5, "")
    seen.expire(4)
    assert seen.missing_gateways(["busy", "idle"]) == "no report from gateway busy"
    assert seen.missing_gateways([])


def test_histories_merge_in_any_order_and_are_bounded() -> None:
    parts = [History(1000, 0, (1.0,) * MAX_HISTORY_STEPS), History(1000, 4_095_000, (2.0, None, 3.0))]
    one, other = Predictor(Predictive(step_seconds=1)), Predictor(Predictive(step_seconds=1))
    for first, second in zip(parts, reversed(parts), strict=True):
        one.merge(first, 5_000_000)
        other.merge(second, 5_000_000)
    one.merge(History(1000, 10**12, (9.0,)), 5_000_000)  # from a wrong clock
    assert (one.history, one.digest) == (other.history, other.digest)
    assert (len(one.history.values), one.history.values[-4:]) == (MAX_HISTORY_STEPS, (1.0, 2.0, None, 3.0))


def test_poor_forecast_is_reported_and_not_used() -> None:
    rng, made = Random(1), Predictor(Predictive(step_seconds=1, season_seconds=(10,), lead_seconds=2))
    for now_s in range(100):
        made.observe(now_s * 1000, rng.uniform(1, 100))
    fit = made.due(99_000)
    assert fit is not None
    made.forecast = fit()
    assert (made.status().state, made.expected(99_000), made.due(99_500)) == ("poor", None, None)


@pytest.mark.parametrize("warm_pool", [False, True])
def test_warm_pool_covers_the_growth_during_a_cold_start_and_then_goes_away(warm_pool: bool) -> None:
    policy = Autoscaling(max_replicas=1000, warm_pool=warm_pool)
    recommender, added_s, short_s = Recommender(policy), [-100], 0
    for now_s in range(900):
        load = 1 + min(now_s, 240) / 2
        ready = [now_s - since_s >= 10 for since_s in added_s]
        short_s += now_s > 60 and sum(ready) < load
        found = recommender.recommend(now_s, len(ready), [MetricStatus("requests", "", load, 1, "")], ready=ready)
        added_s = (added_s + [now_s] * found.replicas)[: found.replicas]
        if now_s == 239 and warm_pool:
            assert found.replicas >= load + 1.2 * 0.5 * 10
            assert "warm pool of" in found.reason
    assert (short_s == 0) == warm_pool
    assert "warm pool" not in found.reason
    assert found.replicas <= 1.12 * load
