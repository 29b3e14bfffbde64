"""Prices, power curves, carbon series and sites."""

from __future__ import annotations

import msgspec
import pytest

from scheduler.model.features.sites import CARBON_STALE_MS, CarbonSeries, PowerCurve, Price, Site


def test_power_is_interpolated_and_clamped() -> None:
    assert [PowerCurve((100, 180, 200)).at(load) for load in (-1, 0.25, 0.75, 1, 2)] == [100, 140, 190, 200, 200]


def test_carbon_value_holds_until_the_next_or_until_it_is_stale() -> None:
    series = CarbonSeries((10, 20), (1, 2))
    assert [series.at(time) for time in (9, 10, 19, 20, 20 + CARBON_STALE_MS)] == [None, 1, 1, 2, None]
    assert series.between(10, 19) == CarbonSeries((10,), (1,))


def test_unknown_latency_is_none() -> None:
    assert [Site("a", {"b": 5}).latency_to(place) for place in "abc"] == [0, 5, None]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Price, {"per_hour": float("nan")}),
        (PowerCurve, {"watts": [1]}),
        (PowerCurve, {"watts": [2, 1]}),
        (CarbonSeries, {"times_ms": [1, 1], "grams_per_kwh": [1, 1]}),
        (CarbonSeries, {"times_ms": [1], "grams_per_kwh": []}),
        (Site, {"name": "a", "latency_ms": {"b": -1}}),
    ],
)
def test_invalid_values_are_rejected(kind: type, value: object) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(value, kind)
