"""The metrics that an agent sends with its heartbeats. Counters count from the start of the agent process."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct, msgpack

from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.model.containers.task import Name

ALLOCATIONS_MAX: Final = 4096
"""Maximum allocations listed in one heartbeat."""
JOBS_MAX: Final = 256
"""Maximum jobs per node that have metrics of their own. The node's totals include all jobs."""
_JOB_BYTES_MAX: Final = 512
BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0)
PROBES: Final = ("startup", "readiness", "liveness")

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
AllocationUsage = tuple[Count, Count, Count]
"""(CPU in millicores between the last two samples, memory in bytes, processes and threads)"""
UsageByAllocation = Annotated[
    dict[Annotated[str, Meta(max_length=253)], AllocationUsage], Meta(max_length=ALLOCATIONS_MAX)
]
PRESSURES: Final = ("cpu", "memory", "io")
Stalled = tuple[Count, Count, Count]
"""Microseconds in which some process waited for each of `PRESSURES` (the kernel's pressure stall information)."""
Permille = Annotated[int, Meta(ge=0, le=1000)]
Pressure = tuple[Permille, Permille, Permille]
"""The wait for each of `PRESSURES`, in thousandths of the time between the last two samples."""
NO_PRESSURE: Final = (0, 0, 0)


class JobMetrics(Struct, gc=False, array_like=True):
    """The sum over a job's attempts on one node. The counters include attempts that have ended."""

    namespace: Name
    name: Name
    cpu_ns: Count = 0
    periods: Count = 0
    """The periods of the CPU limit in which it wanted to run."""
    throttled_periods: Count = 0
    memory_bytes: Count = 0
    oom_kills: Count = 0
    probe_failures: Count = 0
    stalled_us: Stalled = NO_PRESSURE


_jobs_decoder = msgpack.Decoder(Annotated[tuple[JobMetrics, ...], Meta(max_length=JOBS_MAX)])


class EncodedJobs(Struct, frozen=True, gc=False, array_like=True):
    """A node's `JobMetrics` in MessagePack. Only a scrape needs them, and they are most of a heartbeat's objects."""

    count: Annotated[int, Meta(ge=0, le=JOBS_MAX)]
    data: Annotated[bytes, Meta(max_length=JOBS_MAX * _JOB_BYTES_MAX)]

    def decode(self) -> tuple[JobMetrics, ...]:
        """Return the jobs' metrics, or none if they are malformed."""
        if len(self.data) > self.count * _JOB_BYTES_MAX:  # a scrape takes `count` as the measure of this work
            return ()
        try:
            jobs: tuple[JobMetrics, ...] = _jobs_decoder.decode(self.data)
        except DECODE_ERRORS:
            return ()
        return jobs if len(jobs) == self.count else ()


def encode_jobs(jobs: Iterable[JobMetrics]) -> EncodedJobs:
    """Encode the metrics of at most `JOBS_MAX` jobs."""
    listed = list(jobs)
    return EncodedJobs(len(listed), msgpack.encode(listed))


class Timings(Struct, frozen=True, gc=False, array_like=True):
    """A histogram. `counts` has one entry for each of `BUCKETS_S` and one for longer times, and is not cumulative."""

    counts: Annotated[tuple[Count, ...], Meta(min_length=len(BUCKETS_S) + 1, max_length=len(BUCKETS_S) + 1)]
    total_ns: Count


class NodeMetrics(Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """One node's metrics."""

    jobs: EncodedJobs
    cpu_ns: Count
    memory_bytes: Count
    oom_kills: Count
    probe_failures: tuple[Count, Count, Count]
    """In the order of `PROBES`."""
    starts: Timings
    start_failures: Count
    pulls: Timings
    pull_failures: Count
    certificate_expires_s: Count
    """In Unix seconds, or 0 without TLS."""
    stalled_us: Stalled = NO_PRESSURE
    pressure: Pressure = NO_PRESSURE
    allocation_pressure: Annotated[
        dict[Annotated[str, Meta(max_length=253)], Pressure], Meta(max_length=ALLOCATIONS_MAX)
    ] = {}
    """Only the allocations that have any."""
