"""A sweep shows the metrics that its runs have, and places its values on the x axis by size where they have one."""

from __future__ import annotations

import pytest

from skerry.errors import UsageError
from skerry.experiments.sweep import Sweep, SweepPoint, check_metrics, default_metrics, x_axis
from tests.support.scenarios import load_scenario


@pytest.mark.parametrize(
    ("values", "positions", "unit", "log"),
    [
        (["250ms", "2s"], [250, 2000], "ms", False),
        (["1ms", "2s"], [1, 2000], "ms", True),
        (["0%", "2.5%"], [0, 2.5], "%", False),
        (["1MiB/s", "64KiB/s"], [1, 2], "", False),
        (["leader", "follower"], [1, 2], "", False),
    ],
)
def test_x_axis_has_positions_unit_and_scale_for_its_values(values, positions, unit, log):
    found, axis = x_axis("x", values)
    assert (found, axis.unit, axis.log) == (positions, unit, log)


@pytest.mark.parametrize("metric", ["client_recovery_ms", "write_p50_ms"])
def test_default_metrics_are_those_that_some_run_measured(metric):
    points = (SweepPoint("1", "unknown", {}, ()), SweepPoint("2", "pass", {metric: {}, "elections": {}}, ()))
    assert default_metrics(Sweep("demo", "x", "unknown", points, "", "")) == [metric]


def test_metric_of_one_client_needs_a_scenario_with_clients():
    names = ["client_recovery_ms.store.0"]
    check_metrics(names, load_scenario("store-lost-writes"))
    with pytest.raises(UsageError):
        check_metrics(names, load_scenario("steady-delay"))
