"""The agent's rates and counters."""

from __future__ import annotations

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from agents.node.metrics import RETAIN_NS, ZERO_FIRST_NS, MetricsTracker
from scheduler.model.node_metrics import JOBS_MAX, JobMetrics, NodeMetrics


class Node(MetricsTracker):
    def __init__(self) -> None:
        self.time_ns = 0
        super().__init__(lambda: self.time_ns)

    def sample(self, cpu_ms: dict[str, int], after_ns: int = 10**9) -> None:
        self.time_ns += after_ns
        throttling = {name: (ms // 10, ms // 100) for name, ms in cpu_ms.items()}
        self.update({name: (ms * 10**6, 100, 1) for name, ms in cpu_ms.items()}, throttling)

    def jobs(self) -> dict[str, JobMetrics]:
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(self.report(0)), type=NodeMetrics)
        return {job.name: job for job in sent.jobs.decode()}


def test_counters_sum_a_job_and_keep_its_ended_attempts() -> None:
    node = Node()
    node.sample({})
    node.sample({"default/web.0": 500, "default/web.1": 200})
    node.sample({"default/web.1": 300}, after_ns=2 * 10**9)
    assert node.by_allocation() == {"default/web.1": (50, 100, 1)}
    assert node.node() == (800 * 10**6, 100)
    assert node.jobs() == {"web": JobMetrics("default", "web", 800 * 10**6, 80, 8, 100)}
    node.sample({}, after_ns=RETAIN_NS)
    assert (node.jobs(), node.node()) == ({}, (800 * 10**6, 0))


def test_earlier_usage_of_an_adopted_attempt_is_not_counted_again() -> None:
    node = Node()
    node.sample({"default/web.0": 90_000})
    assert (node.node()[0], node.by_allocation()["default/web.0"][0]) == (0, 0)


@given(st.lists(st.dictionaries(st.sampled_from(["a/a.0", "a/a.1", "a/b.0"]), st.integers(0, 99))))
def test_cpu_total_never_falls(samples: list[dict[str, int]]) -> None:
    node, before = Node(), 0
    for sample in samples:
        node.sample(sample)
        assert node.node()[0] >= before
        before = node.node()[0]


def test_events_of_an_attempt_that_was_never_sampled_rise_from_zero() -> None:
    node = Node()
    node.oom_killed("default/hog.0")
    node.probe_failed("default/hog.0", "liveness")
    assert (node.report(0).oom_kills, node.report(0).probe_failures) == (1, (0, 0, 1))
    assert node.jobs()["hog"] == JobMetrics("default", "hog")
    node.sample({}, after_ns=ZERO_FIRST_NS)
    assert node.jobs()["hog"] == JobMetrics("default", "hog", oom_kills=1, probe_failures=1)


def test_jobs_are_bounded_and_ended_ones_make_room() -> None:
    node = Node()
    node.sample({f"default/j{number}.0": 1 for number in range(JOBS_MAX + 5)} | {"Not a name": 1})
    assert (len(node.jobs()), node.node()[1]) == (JOBS_MAX, 100 * (JOBS_MAX + 6))
    node.sample({"default/new.0": 1}, after_ns=ZERO_FIRST_NS)
    assert "new" in node.jobs()


def test_sample_is_steady_only_if_its_attempt_was_ready_throughout() -> None:
    node, web = Node(), "default/web.0"

    def steady(samples: int) -> list[bool]:
        found = []
        for _ in range(samples):
            node.sample({web: 0})
            found.append(node.unsteady() == ())
        node.time_ns += 1
        return found

    assert steady(2) == [False, False]
    node.set_ready(web, 1, True, startup_ms=1_500)
    assert steady(3) == [False, False, True]
    node.set_ready(web, 1, False, startup_ms=1_000)
    node.set_ready(web, 1, True, startup_ms=1_000)
    assert steady(2) == [False, True], "a break between two samples counts, but is not another start-up"
    node.set_ready(web, 2, True, startup_ms=0)
    node.set_ended(web, 1)
    assert steady(2) == [False, True]
    node.set_ended(web, 2)
    assert steady(1) == [False]
