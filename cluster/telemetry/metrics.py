"""The Prometheus registry of a process.

Most values are read from live state at scrape time (`Metrics.read`), so they cost nothing on hot paths.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate

from prometheus_client import CollectorRegistry, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from cluster.telemetry.histogram import Histogram as DurationHistogram

CONTENT_TYPE = "text/plain"
LATENCY_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
RECENT_S = 60
"""A maximum duration is reported for between one and two periods of this length."""

Sample = tuple[Sequence[str], float]
"""(label values, value)."""


def family(
    name: str, help_text: str, samples: Iterable[Sample], *, labels: Sequence[str] = (), counts: bool = False
) -> Metric:
    """Build a gauge for `Metrics.read_many`, or a counter if `counts` is set."""
    metric = (CounterMetricFamily if counts else GaugeMetricFamily)(f"skerry_{name}", help_text, labels=labels)
    for label_values, value in samples:
        metric.add_metric(list(label_values), value)
    return metric


def histogram_family(
    name: str, help_text: str, series: Iterable[tuple[Sequence[str], DurationHistogram]], labels: Sequence[str] = ()
) -> Metric:
    """Build a histogram in seconds from (label values, durations)."""
    metric = HistogramMetricFamily(f"skerry_{name}", help_text, labels=labels)
    for label_values, histogram in series:
        bounds = [*(str(bound_ns / 1e9) for bound_ns in histogram.bounds_ns), "+Inf"]
        metric.add_metric(
            label_values, list(zip(bounds, accumulate(histogram.counts), strict=True)), histogram.total_ns / 1e9
        )
    return metric


class Durations:
    """Exports the lock-free `raft.node.DurationHistogram` to Prometheus, with the recent maximum. For hot paths."""

    def __init__(self, buckets_s: Sequence[float] = LATENCY_BUCKETS_S) -> None:
        self.histogram = DurationHistogram([round(bound_s * 1e9) for bound_s in buckets_s])
        self._longest_s: dict[float, float] = {}
        """The maximum in each of the last two `RECENT_S` periods."""

    def observe(self, took_s: float, now_s: float, count: int = 1) -> None:
        """Record `count` operations that took `took_s` each."""
        self.histogram.observe(round(took_s * 1e9), count)
        period = now_s // RECENT_S
        if took_s > self._longest_s.get(period, 0.0):
            self._longest_s = {period - 1: self._longest_s.get(period - 1, 0.0), period: took_s}

    def families(self, name: str, help_text: str, now_s: float) -> Iterator[Metric]:
        """Yield the histogram ``NAME_seconds`` and the gauge ``NAME_max_seconds``. Use the same clock as `observe`."""
        yield histogram_family(f"{name}_seconds", help_text, [((), self.histogram)])
        yield family(f"{name}_max_seconds", f"{help_text}: recent maximum", [((), self.longest_s(now_s))])

    def longest_s(self, now_s: float) -> float:
        """Return the recent maximum."""
        return max(self._longest_s.get(now_s // RECENT_S - back, 0.0) for back in (0, 1))


class _CallbackCollector(Collector):
    """A collector that calls a function on every scrape."""

    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        return self._read()

    def describe(self) -> list[Metric]:
        return []


def render_families(families: Iterable[Metric]) -> bytes:
    """Render metrics that belong to no registry, such as those that a coroutine has computed."""
    return generate_latest(_CallbackCollector(lambda: families))


class Metrics:
    """A Prometheus registry that prefixes every name with ``skerry_``."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry(auto_describe=False)

    def histogram(self, name: str, help_text: str, labels: Sequence[str] = ()) -> Histogram:
        """Register a histogram of latencies in seconds."""
        return Histogram(f"skerry_{name}", help_text, labels, buckets=LATENCY_BUCKETS_S, registry=self.registry)

    def read(
        self,
        name: str,
        help_text: str,
        read: Callable[[], Iterable[Sample]],
        *,
        labels: Sequence[str] = (),
        counts: bool = False,
    ) -> None:
        """Register a gauge that is computed on each scrape, or a counter if `counts` is set."""
        self.read_many(lambda: [family(name, help_text, read(), labels=labels, counts=counts)])

    def read_many(self, read: Callable[[], Iterable[Metric]]) -> None:
        """Register a function that computes several metrics on each scrape; see `family`."""
        self.registry.register(_CallbackCollector(read))

    def render(self) -> bytes:
        """Render all metrics in the Prometheus text format, version 0.0.4."""
        return generate_latest(self.registry)
