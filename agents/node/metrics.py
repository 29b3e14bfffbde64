"""Resource usage and event counters of a node, which the heartbeats carry to a replica. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final

from msgspec.structs import replace

from cluster.telemetry.histogram import Histogram
from scheduler.model.containers.task import NAME_PATTERN
from scheduler.model.node_metrics import (
    ALLOCATIONS_MAX,
    BUCKETS_S,
    JOBS_MAX,
    NO_PRESSURE,
    PROBES,
    AllocationUsage,
    JobMetrics,
    NodeMetrics,
    Pressure,
    Stalled,
    Timings,
    encode_jobs,
)

RETAIN_NS: Final = 300 * 10**9
"""How long a job keeps its metrics after its last attempt on the node."""
ZERO_FIRST_NS: Final = 35 * 10**9
"""How long a job's event counters are first reported as 0. Prometheus' ``increase()`` ignores the first sample of a
series, so it would miss the OOM kill of an attempt that ends before the first scrape.
"""
_NAME: Final = re.compile(NAME_PATTERN)
_BOUNDS_NS: Final = tuple(round(bound_s * 1e9) for bound_s in BUCKETS_S)


class Operations:
    """The durations of successful operations, and the number of failed ones."""

    def __init__(self) -> None:
        self.durations = Histogram(_BOUNDS_NS)
        self.failures = 0

    def timings(self) -> Timings:
        """Return the durations as they are sent."""
        return Timings(tuple(self.durations.counts), self.durations.total_ns)


@dataclass(slots=True)
class _Job:
    metrics: JobMetrics
    first_ns: int
    last_ns: int


@dataclass(slots=True)
class _Readiness:
    epoch: int
    settled_ns: int
    """When the attempt's start-up is over: some time after it first became ready."""
    since_ns: int | None
    """Since when it is ready without a break, or None."""


class MetricsTracker:
    """Turn samples of the workloads' cgroups into rates and into counters that never decrease.

    Attributes:
        starts: From receiving an assignment until its process runs.
        pulls: Image pulls.
    """

    def __init__(self, now_ns: Callable[[], int], pulls: Operations | None = None) -> None:
        self.starts = Operations()
        self.pulls = pulls or Operations()
        self._now_ns = now_ns
        self._sampled_ns: int | None = None
        self._counters: dict[str, tuple[int, int, int]] = {}
        """The last (cpu_ns, periods, throttled periods) of each allocation."""
        self._usage: dict[str, AllocationUsage] = {}
        self._readiness: dict[str, _Readiness] = {}
        """Of the attempts that have been ready and have not exited, by allocation."""
        self._steady: set[str] = set()
        self._jobs: dict[str, _Job] = {}
        self._cpu_ns = self._memory_bytes = self._oom_kills = 0
        self._probe_failures = dict.fromkeys(PROBES, 0)
        self._elapsed_ns = 1
        self._stalled_us: Stalled = NO_PRESSURE
        self._last_stalled: dict[str, Stalled] = {}
        self._pressure: dict[str, Pressure] = {}
        """By allocation, like `_last_stalled`. The key "" is the node."""

    def update(self, sample: Mapping[str, tuple[int, int, int]], throttling: Mapping[str, tuple[int, int]]) -> None:
        """Record a sample of all live allocations.

        A counter falls when a new attempt begins or, without cgroups, when a process exits. That interval counts as 0.

        Args:
            sample: (cumulative cpu_ns, memory_bytes, pids) by allocation.
            throttling: Cumulative (periods, throttled periods) by allocation.
        """
        now_ns, before, first = self._now_ns(), self._counters, self._sampled_ns is None
        elapsed_ns = self._elapsed_ns = max(1, now_ns - (self._sampled_ns or 0))
        self._steady = {name for name in sample if name in before and self._is_steady(name, now_ns - elapsed_ns)}
        self._sampled_ns, self._counters, self._usage, self._memory_bytes = now_ns, {}, {}, 0
        self._jobs = {key: job for key, job in self._jobs.items() if now_ns - job.last_ns < RETAIN_NS}
        for tracked in self._jobs.values():
            tracked.metrics.memory_bytes = 0
        for allocation, (cpu_ns, memory_bytes, pids) in sorted(sample.items()):
            now = self._counters[allocation] = (cpu_ns, *throttling.get(allocation, (0, 0)))
            # An earlier agent has already counted the past of an adopted attempt.
            last = before.get(allocation, now if first else (0, 0, 0))
            used_ns, periods, throttled = (max(0, new - old) for new, old in zip(now, last, strict=True))
            self._usage[allocation] = (used_ns * 1000 // elapsed_ns, memory_bytes, pids)
            self._cpu_ns += used_ns
            self._memory_bytes += memory_bytes
            job = self._job_of(allocation)
            job.cpu_ns += used_ns
            job.periods += periods
            job.throttled_periods += throttled
            job.memory_bytes += memory_bytes

    def set_ready(self, allocation: str, epoch: int, is_ready: bool, startup_ms: int) -> None:
        """Record whether a running attempt is ready. Its start-up lasts for `startup_ms` after it first is."""
        now_ns, known = self._now_ns(), self._readiness.get(allocation)
        if known is None or known.epoch != epoch:
            if is_ready:
                self._readiness[allocation] = _Readiness(epoch, now_ns + startup_ms * 10**6, now_ns)
        elif not is_ready:
            known.since_ns = None
        elif known.since_ns is None:
            known.since_ns = now_ns

    def set_ended(self, allocation: str, epoch: int) -> None:
        """Record that an attempt is stopping or has exited."""
        if (known := self._readiness.get(allocation)) is not None and known.epoch == epoch:
            del self._readiness[allocation]

    def forget_readiness(self) -> None:
        """Forget all attempts. Attempts that ended while the sandboxer was disconnected have no event."""
        self._readiness.clear()

    def _is_steady(self, allocation: str, began_ns: int) -> bool:
        known = self._readiness.get(allocation)
        return known is not None and known.since_ns is not None and max(known.since_ns, known.settled_ns) <= began_ns

    def unsteady(self) -> tuple[str, ...]:
        """Return the allocations in `by_allocation` that were starting or not ready at any time during their sample."""
        return tuple(name for name in islice(self._usage, ALLOCATIONS_MAX) if name not in self._steady)

    def update_pressure(self, allocations: Mapping[str, Stalled], node: Stalled) -> None:
        """Record the cumulative stall times that belong to the sample of the last `update`."""
        before, self._last_stalled, self._pressure = self._last_stalled, {"": node, **allocations}, {}
        for name, now in self._last_stalled.items():
            last = before.get(name, NO_PRESSURE if before else now)
            cpu, memory, io = added = [max(0, new - old) for new, old in zip(now, last, strict=True)]
            if not any(added):
                continue
            if name:
                job = self._job_of(name)
                job.stalled_us = (job.stalled_us[0] + cpu, job.stalled_us[1] + memory, job.stalled_us[2] + io)
            else:
                total = self._stalled_us
                self._stalled_us = (total[0] + cpu, total[1] + memory, total[2] + io)
            cpu, memory, io = (min(1000, stalled_us * 10**6 // self._elapsed_ns) for stalled_us in added)
            self._pressure[name] = (cpu, memory, io)

    def oom_killed(self, allocation: str) -> None:
        """Count an attempt or init container in which the OOM killer killed a process."""
        self._oom_kills += 1
        self._job_of(allocation).oom_kills += 1

    def probe_failed(self, allocation: str, kind: str) -> None:
        """Count one failed check. `kind` is one of `PROBES`."""
        self._probe_failures[kind] += 1
        self._job_of(allocation).probe_failures += 1

    def by_allocation(self) -> dict[str, AllocationUsage]:
        """Return the usage of the first `ALLOCATIONS_MAX` allocations, by name."""
        return dict(islice(self._usage.items(), ALLOCATIONS_MAX))

    def node(self) -> tuple[int, int]:
        """Return the total (cumulative cpu_ns, memory_bytes) of the node's workloads."""
        return self._cpu_ns, self._memory_bytes

    def report(self, certificate_expires_s: int) -> NodeMetrics:
        """Return the current metrics."""
        young_ns = self._now_ns() - ZERO_FIRST_NS
        startup, readiness, liveness = self._probe_failures.values()
        return NodeMetrics(
            jobs=encode_jobs(
                replace(job.metrics, oom_kills=0, probe_failures=0) if job.first_ns > young_ns else job.metrics
                for job in self._jobs.values()
            ),
            cpu_ns=self._cpu_ns,
            memory_bytes=self._memory_bytes,
            oom_kills=self._oom_kills,
            probe_failures=(startup, readiness, liveness),
            starts=self.starts.timings(),
            start_failures=self.starts.failures,
            pulls=self.pulls.timings(),
            pull_failures=self.pulls.failures,
            certificate_expires_s=certificate_expires_s,
            stalled_us=self._stalled_us,
            pressure=self._pressure.get("", NO_PRESSURE),
            allocation_pressure={
                name: pressure
                for name, pressure in islice(self._pressure.items(), ALLOCATIONS_MAX)
                if name and any(pressure)
            },
        )

    def _job_of(self, allocation: str) -> JobMetrics:
        """Return the metrics of an allocation's job.

        If `JOBS_MAX` recently active jobs are tracked already, the result is a throwaway that is never reported.
        """
        key, now_ns = allocation.rpartition(".")[0], self._now_ns()
        job = self._jobs.get(key)
        if job is None:
            namespace, _, name = key.partition("/")
            job = _Job(JobMetrics(namespace, name), now_ns, now_ns)
            if not (_NAME.fullmatch(namespace) and _NAME.fullmatch(name)):  # a replica would refuse the heartbeat
                return job.metrics
            if len(self._jobs) >= JOBS_MAX:
                oldest = min(self._jobs, key=lambda tracked: self._jobs[tracked].last_ns)
                if now_ns - self._jobs[oldest].last_ns < ZERO_FIRST_NS:
                    return job.metrics
                del self._jobs[oldest]
            self._jobs[key] = job
        job.last_ns = now_ns
        return job.metrics
