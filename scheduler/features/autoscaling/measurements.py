"""The leader's recent measurements of autoscaled jobs, and which of them are missing. Times are monotonic seconds."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from math import fsum
from statistics import fmean
from typing import Any, Final

from msgspec import Struct

from scheduler.model.features.traffic import ServiceTraffic

WINDOW_S: Final = 5.0
"""Measurements are averaged over this time."""
FRESH_S: Final = 3.0
"""A gateway or allocation is missing if nothing has arrived for this long."""
REPORTS_KEPT: Final = 32
"""Per gateway. Only a gateway that reports much more often than once a second reaches it."""
NAMES_SHOWN: Final = 3

Attempt = tuple[str, int]
"""(allocation ID, epoch)"""


class Traffic(Struct, frozen=True):
    """The sum over the gateways that have reported recently."""

    requests_per_s: float = 0.0
    errors_per_s: float = 0.0
    concurrency: float = 0.0
    queued: int = 0

    @property
    def in_use(self) -> bool:
        """Whether there is any request. The rate misses long ones, and the concurrency very short ones."""
        return bool(self.requests_per_s or self.concurrency or self.queued)

    @property
    def mostly_fails(self) -> bool:
        """Whether most requests fail. Rejected ones are never in flight, so the concurrency understates the demand."""
        return self.errors_per_s * 2 > self.requests_per_s


class Demand(Struct, frozen=True):
    """The CPU and memory that a job's replicas would use without its surge allocations.

    Attributes:
        missing: Why this is only a lower bound, or "".
    """

    cores: float
    memory_bytes: float
    missing: str


class Measurements:
    """Reports by gateway, and CPU and memory samples by attempt."""

    def __init__(self) -> None:
        self._reports: dict[str, deque[tuple[float, float, dict[str, ServiceTraffic]]]] = {}
        """(arrival, interval in seconds, traffic by service), oldest first."""
        self._samples: dict[Attempt, deque[tuple[float, int, int]]] = {}
        """(time, millicores, bytes), oldest first."""

    def add_report(self, now_s: float, gateway: str, interval_s: float, services: Iterable[ServiceTraffic]) -> None:
        """Record a gateway's report. A duplicate counts its interval twice too, so it does not inflate a rate."""
        reports = self._reports.setdefault(gateway, deque(maxlen=REPORTS_KEPT))
        reports.append((now_s, interval_s, {traffic.service: traffic for traffic in services}))

    def add_sample(self, now_s: float, attempt: Attempt, cpu_millicores: int, memory_bytes: int) -> None:
        """Record an attempt's usage."""
        self._samples.setdefault(attempt, deque()).append((now_s, cpu_millicores, memory_bytes))

    def expire(self, now_s: float) -> None:
        """Drop samples outside the window, and the sources that are no longer fresh. Call this before reading."""
        self._reports = {name: reports for name, reports in self._reports.items() if reports[-1][0] > now_s - FRESH_S}
        self._samples = {name: samples for name, samples in self._samples.items() if samples[-1][0] > now_s - FRESH_S}
        sources: list[deque[Any]] = [*self._reports.values(), *self._samples.values()]
        for rows in sources:
            while rows[0][0] <= now_s - WINDOW_S:
                rows.popleft()

    @property
    def gateways(self) -> list[str]:
        """The gateways that have reported recently."""
        return list(self._reports)

    def has_sample(self, attempt: Attempt) -> bool:
        """Return whether an attempt was measured recently."""
        return attempt in self._samples

    def traffic(self, shares: Mapping[str, float]) -> Traffic:
        """Return a job's traffic, given the fraction that it gets of each of its services."""
        requests = errors = concurrency = 0.0
        queued = 0
        for reports in self._reports.values():
            covered_s = max(1.0, sum(interval_s for _, interval_s, _ in reports))
            for service, share in shares.items():
                for _, interval_s, services in reports:
                    if (traffic := services.get(service)) is not None:
                        requests += share * traffic.requests / covered_s
                        errors += share * traffic.errors / covered_s
                        concurrency += share * traffic.concurrency * interval_s / covered_s
                if (latest := reports[-1][2].get(service)) is not None:
                    queued += latest.queued
        return Traffic(requests, errors, concurrency, queued)

    def missing_gateways(self, known: Sequence[str]) -> str:
        """Say why the traffic is incomplete, or return "" if every known gateway has reported."""
        if not known:
            return "no gateway has reported"
        return _without("no report from gateway", [name for name in known if name not in self._reports])

    def demand(self, ready: Sequence[Attempt], unready: Sequence[str], replicas: int, idle_cores_max: float) -> Demand:
        """Add up the usage of the ready attempts. The others may be busy starting or stopping.

        During a surge there are more attempts than replicas. The load that an extra copy takes from the others is
        demand, but what it would use when idle is not, and a sample does not tell the two apart. So the most that the
        extra copies could use when idle is left out. Erring the other way can be permanent: a replica that was added
        for its own idle memory justifies itself.

        Args:
            ready: The newest attempt of each allocation, if it is ready.
            unready: The other allocations with a live attempt.
            replicas: The job's count, without surge allocations.
            idle_cores_max: The most CPU that an idle copy can be using. Memory has no such bound, because a process
                keeps what it has allocated.
        """
        measured = [self._samples[attempt] for attempt in ready if attempt in self._samples]
        cores = sorted(fmean([sample[1] for sample in samples]) / 1000 for samples in measured)
        memory_bytes = sorted(fmean([sample[2] for sample in samples]) for samples in measured)
        extra = max(0, len(measured) - replicas)
        idle_cores = sum(min(used, idle_cores_max) for used in cores[:extra])
        missing = self.missing_allocations(ready, unready)
        if replicas and not ready:
            missing = missing or "no allocation is ready"
        if extra:
            missing = missing or "surge allocations share the load"
        return Demand(fsum(cores) - idle_cores, fsum(memory_bytes[extra:]), missing)

    def missing_allocations(self, ready: Sequence[Attempt], unready: Sequence[str]) -> str:
        """Say why the usage is incomplete, or return "" if every live allocation is ready and was measured."""
        silent = [attempt[0] for attempt in ready if attempt not in self._samples]
        return _without("no steady usage from", silent) or _without("waiting for the readiness of", unready)


def _without(problem: str, names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return f"{problem} {', '.join(names[:NAMES_SHOWN])}{more}" if names else ""
