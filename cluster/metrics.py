"""Prometheus metrics of one process, in a registry of its own.

Owns: names, buckets and rendering.  Must not know: what is measured.

Most values are read from live state when scraped (`Metrics.read`), so counting costs nothing
on hot paths; histograms are observed as things happen.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

CONTENT_TYPE = "text/plain"
LATENCY_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
RECENT_S = 60
"""A longest duration is shown for at least so long, and at most twice as long."""

Sample = tuple[Sequence[str], float]
"""(label values, value)."""


def family(
    name: str, help_text: str, samples: Iterable[Sample], *, labels: Sequence[str] = (), counts: bool = False
) -> Metric:
    """One metric as it is now, for `Metrics.read_many`; `counts` for what only grows."""
    made = (CounterMetricFamily if counts else GaugeMetricFamily)(f"skerry_{name}", help_text, labels=labels)
    for label_values, value in samples:
        made.add_metric(list(label_values), value)
    return made


class Durations:
    """A histogram in plain numbers, for hot paths: it takes no lock, and counts many like durations at once."""

    def __init__(self, buckets_s: Sequence[float] = LATENCY_BUCKETS_S) -> None:
        self._buckets_s = buckets_s
        self._counts = [0] * (len(buckets_s) + 1)
        self._total_s = 0.0
        self._longest_s: dict[float, float] = {}
        """By period of `RECENT_S`; two at most."""

    def observe(self, took_s: float, now_s: float, count: int = 1) -> None:
        """So many things took so long each."""
        self._counts[bisect_left(self._buckets_s, took_s)] += count
        self._total_s += took_s * count
        period = now_s // RECENT_S
        if took_s > self._longest_s.get(period, 0.0):
            self._longest_s = {period - 1: self._longest_s.get(period - 1, 0.0), period: took_s}

    def families(self, name: str, help_text: str, now_s: float) -> Iterator[Metric]:
        """The histogram ``NAME_seconds`` and the gauge ``NAME_max_seconds``; the clock is that of `observe`."""
        buckets = list(zip([*map(str, self._buckets_s), "+Inf"], accumulate(self._counts), strict=True))
        yield HistogramMetricFamily(f"skerry_{name}_seconds", help_text, buckets=buckets, sum_value=self._total_s)
        longest_s = max(self._longest_s.get(now_s // RECENT_S - back, 0.0) for back in (0, 1))
        yield family(f"{name}_max_seconds", f"{help_text}: the longest of late", [((), longest_s)])


class _Reader(Collector):
    """Asks a function for metrics whenever the registry is scraped."""

    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        return self._read()

    def describe(self) -> list[Metric]:
        return []


class Metrics:
    """The registry; every name gets the prefix ``skerry_``."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry(auto_describe=False)

    def counter(self, name: str, help_text: str, labels: Sequence[str] = ()) -> Counter:
        """Something that only grows, counted as it happens; name without ``_total``."""
        return Counter(f"skerry_{name}", help_text, labels, registry=self.registry)

    def gauge(self, name: str, help_text: str, labels: Sequence[str] = ()) -> Gauge:
        """Something that goes up and down, set as it happens."""
        return Gauge(f"skerry_{name}", help_text, labels, registry=self.registry)

    def histogram(
        self, name: str, help_text: str, labels: Sequence[str] = (), buckets: Sequence[float] = LATENCY_BUCKETS_S
    ) -> Histogram:
        """A distribution; seconds unless the name says otherwise."""
        return Histogram(f"skerry_{name}", help_text, labels, buckets=buckets, registry=self.registry)

    def read(
        self,
        name: str,
        help_text: str,
        read: Callable[[], Iterable[Sample]],
        *,
        labels: Sequence[str] = (),
        counts: bool = False,
    ) -> None:
        """Values read from live state at each scrape; `counts` for what only grows."""
        self.read_many(lambda: [family(name, help_text, read(), labels=labels, counts=counts)])

    def read_many(self, read: Callable[[], Iterable[Metric]]) -> None:
        """Several metrics (`family`) that are worked out together at each scrape."""
        self.registry.register(_Reader(read))

    def render(self) -> bytes:
        """The exposition text, version 0.0.4."""
        return generate_latest(self.registry)
