"""The verdict of the soak benchmark."""

import pytest

from benchmarks.soak.report import markdown_report
from benchmarks.soak.run import Result, Setting
from benchmarks.soak.verdict import DESCRIPTORS, DISK, GATEWAY, KERNEL, LATENCY, RSS, judge, judge_traffic


@pytest.mark.parametrize(
    ("metric", "value_at", "until_s", "verdict"),
    [
        (RSS, lambda t: 100 + t / 240, 1800, "grows"),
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
    idle = {(metric, "n1"): value_at(0)}
    assert [figure.verdict for figure in judge({(metric, "n1"): series}, 1800, idle, idle)] == [verdict]


@pytest.mark.parametrize(
    ("value_at", "after", "verdict"),
    [
        (lambda t: 40 + t % 20, 40, "ok"),
        (lambda t: 40 + t % 20, 41, "left behind"),  # a single leak, which the medians hide
        (lambda t: 40 + t // 4, 40, "grows"),  # even if something cleans up once the load ends
        (lambda t: 40, None, "no samples"),
    ],
)
def test_kernel_objects_must_return_to_their_idle_count(value_at, after, verdict):
    key = (KERNEL, "nftables rules")
    series = [(t, value_at(t)) for t in range(0, 1800, 5)]
    [figure] = judge({key: series}, 1800, {key: 40}, {} if after is None else {key: after})
    assert figure.verdict == verdict


def test_series_that_was_sampled_only_before_the_run_fails():
    assert [figure.verdict for figure in judge({}, 1800, {(RSS, "n1"): 60}, {})] == ["no samples"]


@pytest.mark.parametrize(
    ("times", "verdict"),
    [(range(1800), "ok"), (range(1100), "stopped"), (range(0), "stopped"), (range(0, 1800, 2), "too many failures")],
)
def test_traffic_must_flow_throughout(times, verdict):
    verdicts = {flow.kind: flow.verdict for flow in judge_traffic({GATEWAY: times}, {GATEWAY: 1800}, 1800)}
    assert verdicts.pop(GATEWAY) == verdict
    assert set(verdicts.values()) == {"stopped"}


def test_report_states_the_problems_and_the_changed_settings():
    settings = [Setting("retention.events", 512, 65536)]
    report = markdown_report(Result(1800, settings, {}, {}, [], [], ["n1 exited"], {}))
    assert report.startswith("**Failed**: n1 exited.")
    assert "| `retention.events` | 512 | 65,536 |" in report
