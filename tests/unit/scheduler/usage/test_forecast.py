"""The forecaster's predictions and its judgement of itself."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import pytest

from scheduler.usage.forecast import MAX_FORECAST_STEPS, Forecast, History, forecast

PATTERN = (0, 0, 0, 5, 50, 50, 50, 5, 0, 0)


def periodic(steps: int) -> list[float | None]:
    return [float(PATTERN[step % 10]) for step in range(steps)]


def predict(values: Iterable[float | None], steps: int = 1) -> Forecast:
    return forecast(History(1000, 0, tuple(values)), steps, seasons_ms=[10_000])


@pytest.mark.parametrize("length", range(40, 50))
def test_peak_is_forecast_from_any_point_of_the_season(length: int) -> None:
    result = predict(periodic(length), 5)
    assert result.usable
    assert result.values == pytest.approx(periodic(length + 5)[length:], abs=1)
    assert [result.at(1000 * length + offset) for offset in (-1, 0, 5000)] == [None, result.values[0], None]


def test_gaps_and_one_outage_do_not_hide_the_peak() -> None:
    values = periodic(404)
    values[100:130] = [None] * 30
    values[402] = None
    values[394:397] = [0.0] * 3  # the latest peak did not come
    assert predict(values).values[0] == pytest.approx(50, rel=0.2)


def test_noise_is_not_usable() -> None:
    rng = Random(1)
    result = predict(rng.uniform(10, 100) for _ in range(400))
    assert "error" in result.problem


def test_error_is_measured_on_values_that_the_model_was_not_fitted_to() -> None:
    result = predict(periodic(200) + periodic(15)[5:])  # the peak moves
    assert not result.usable


@pytest.mark.parametrize("values", [[], periodic(19), periodic(25), [1.0] + [None] * 100 + [1.0]])
def test_too_little_history_gives_no_forecast(values: list[float | None]) -> None:
    result = predict(values)
    assert (result.usable, result.error, result.values) == (False, None, ())


@pytest.mark.filterwarnings("error")
def test_forecast_is_finite_and_bounded_for_any_history() -> None:
    rng = Random(2)
    for _ in range(40):
        choices = rng.sample([None, 0.0, 1e-9, 1.0, 1e15], 2)
        values = [*rng.choices(choices, k=rng.randrange(150)), 0.0]
        highest = max(value or 0.0 for value in values)
        result = predict(values, rng.choice((1, 11, MAX_FORECAST_STEPS)))
        assert all(0 <= value <= 2.1 * highest + 1e-12 for value in result.values)
    with pytest.raises(ValueError, match="steps"):
        predict([], MAX_FORECAST_STEPS + 1)
