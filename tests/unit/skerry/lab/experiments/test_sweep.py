"""A sweep's values are placed on the x axis by size where they have one."""

from __future__ import annotations

import pytest

from skerry.lab.experiments.sweep import x_axis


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
def test_x_axis(values, positions, unit, log):
    found, axis = x_axis("x", values)
    assert (found, axis.unit, axis.log) == (positions, unit, log)
