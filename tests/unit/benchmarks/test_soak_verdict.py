"""The verdict of the soak benchmark."""

import pytest

from benchmarks.soak.verdict import DESCRIPTORS, DISK, LATENCY, RSS, judge


@pytest.mark.parametrize(
    ("metric", "value_at", "until_s", "verdict"),
    [
        (RSS, lambda t: 60 + t / 200, 1800, "grows"),
        (DESCRIPTORS, lambda t: 20 + t // 60, 1800, "grows"),
        (DISK, lambda t: 1 + t / 400, 1800, "grows"),
        (LATENCY, lambda t: 100 + t, 1800, "grows"),
        (RSS, lambda t: 60, 1100, "no samples"),
        (RSS, lambda t: 60 + min(t, 500) / 10, 1800, "ok"),  # warm-up
        (DISK, lambda t: t % 200, 1800, "ok"),  # compaction
        (LATENCY, lambda t: 9000 if t > 1700 else 100, 1800, "ok"),  # a fault near the end
    ],
)
def test_only_sustained_growth_or_missing_samples_fail(metric, value_at, until_s, verdict):
    series = [(t, value_at(t)) for t in range(0, until_s, 5)]
    assert [figure.verdict for figure in judge({(metric, "n1"): series}, 1800)] == [verdict]
