"""The forecast benchmark, on a square wave whose results can be computed by hand."""

import pytest

from benchmarks.__main__ import main
from benchmarks.policies.forecast import START_S, Trace, accuracy, replay
from scheduler.model.features.autoscaling import Predictive

TRACE = Trace("square", step_s=600, season=6, first=48)
LOAD = [90.0, 90.0, 90.0, 130.0, 130.0, 130.0] * 10


def test_reactive_scaling_is_late_by_the_start_time_and_predictive_scaling_is_not():
    reactive = replay(LOAD, TRACE, smooth=False)
    assert reactive.under_provisioned_h == pytest.approx(2 * START_S / 3600)
    predictive = replay(LOAD, TRACE, smooth=False, predictive=Predictive(step_seconds=600))
    assert predictive.under_provisioned_h == 0
    assert predictive.instance_h > reactive.instance_h


def scored(load: list[float]) -> list[dict[str, float]]:
    return accuracy(load, TRACE, replay(load, TRACE, smooth=False, predictive=Predictive(step_seconds=600)).forecasts)


def test_error_is_reported_at_every_horizon_that_the_autoscaler_uses():
    rows = scored(LOAD)
    assert [row["steps_ahead"] for row in rows] == [1, 2]
    for row in rows:
        assert row["forecaster"] < 1
        assert row["median step"] == row["seasonal naive"] == pytest.approx(0)
        assert row["last value"] == pytest.approx(100 * 40 / 90)


def test_forecast_two_steps_ahead_sees_neither_of_the_steps():
    two_ahead = scored([*LOAD[:48], 900.0, 900.0])[1]
    for rule in ("forecaster", "median step", "seasonal naive"):
        assert two_ahead[rule] == pytest.approx(90, abs=1)


def test_missing_trace_is_a_usage_error(tmp_path, capsys):
    assert main(["forecast", "--traces", str(tmp_path)]) == 2
    assert "nyc_taxi must contain" in capsys.readouterr().err
