"""What counts as demand while a surge allocation runs beside one replica."""

from __future__ import annotations

import pytest

from scheduler.features.autoscaling.measurements import Measurements


@pytest.mark.parametrize(
    ("cores_before", "millicores", "expected_cores"),
    [(0.1, (100, 100), 0.1), (0.1, (400, 400), 0.7), (0.8, (800, 10), 0.8), (float("inf"), (400, 400), 0.4)],
    ids=["idle", "new-load-is-split", "one-copy-has-the-load", "new-leader"],
)
def test_only_the_idle_usage_of_a_surge_copy_is_excluded_from_demand(
    cores_before: float, millicores: tuple[int, int], expected_cores: float
) -> None:
    measurements, ready = Measurements(), [("default/web.0", 1), ("default/web.1", 2)]
    for attempt, used, memory_bytes in zip(ready, millicores, (30, 50), strict=True):
        measurements.add_sample(0.0, attempt, used, memory_bytes)
    demand = measurements.demand(ready, [], replicas=1, idle_cores_max=cores_before)
    assert (demand.cores, demand.memory_bytes) == (pytest.approx(expected_cores), 50)
    assert demand.missing, "a lower bound must not remove replicas"

    demand = measurements.demand(ready, [], replicas=2, idle_cores_max=cores_before)
    assert (demand.cores, demand.memory_bytes, demand.missing) == (pytest.approx(sum(millicores) / 1000), 80, "")
