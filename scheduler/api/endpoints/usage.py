"""The endpoints that serve what agents measure: current usage, and the nodes' Prometheus metrics.

An agent sends its heartbeats to one replica only. `/v1/usage` therefore asks all replicas. `/metrics/nodes` covers only
the nodes of this replica, because Prometheus scrapes all of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, islice, repeat
from operator import attrgetter
from typing import Annotated, Final, Literal
from zlib import crc32

from msgspec import Meta, Struct

from cluster.http.server import Call
from scheduler.model.node_metrics import (
    BUCKETS_S,
    PRESSURES,
    PROBES,
    JobMetrics,
    NodeMetrics,
    Pressure,
    Timings,
)
from scheduler.model.responses.usage import (
    AllocationUsageRow,
    CpuAndMemory,
    MeasuredUsage,
    NodeUsageRow,
    PressurePercent,
    UsageLimits,
    UsageResponse,
)
from scheduler.state import ClusterState
from scheduler.state.store import StateStore
from scheduler.usage.feed import Busiest, NodeSample, Page, Sample, UsageFeed, keep_busiest

LISTED_MAX: Final = 5000
NODES_LISTED: Final = 100, 1000
"""The lower and upper bound of `UsageQuery.limit` for the nodes."""
SERIES_MAX: Final = 50_000
"""The most series in one response of `/metrics/nodes`."""
CHUNK_ITEMS: Final = 1000
"""Allocations or samples to handle before yielding to the event loop."""


class UsageQuery(Struct, frozen=True):
    """Selects the allocations of `/v1/usage`. An empty filter matches all."""

    namespace: Annotated[str, Meta(max_length=253)] = ""
    job: Annotated[str, Meta(max_length=253)] = ""
    """A job's name, without its namespace."""
    node: Annotated[str, Meta(max_length=253)] = ""
    sort: Literal["cpu", "memory"] = "cpu"
    limit: Annotated[int, Meta(ge=0, le=LISTED_MAX)] = 1000
    """List only this many allocations, those that use most."""


class NodeMetricsQuery(Struct, frozen=True):
    """Splits the nodes of `/metrics/nodes` between several scrapes, by a hash of their names."""

    shards: Annotated[int, Meta(ge=1, le=1024, description="How many scrapes share the nodes.")] = 1
    shard: Annotated[int, Meta(ge=0, description="Which of them this is, from 0.")] = 0

    def __post_init__(self) -> None:
        """Raise ValueError if there is no such shard."""
        if self.shard >= self.shards:
            raise ValueError("shard must be less than shards - at `$.shard`")


class UsageHandlers:
    """Handlers for `/v1/usage` and `/metrics/nodes`. `node_metrics` returns those of this replica's nodes."""

    def __init__(
        self, state: ClusterState, feed: UsageFeed, node_metrics: Callable[[], Mapping[str, NodeMetrics]]
    ) -> None:
        self._state = state
        self._feed = feed
        self._node_metrics = node_metrics

    async def show(self, call: Call) -> UsageResponse:
        """Return the usage of nodes and allocations. The usage of a node without a recent heartbeat is null.

        Only the busiest nodes and allocations are listed. A token that is limited to namespaces gets their allocations,
        and no nodes.
        """
        query: UsageQuery = call.query
        namespaces = call.caller.namespaces
        selection = Busiest(
            sort=query.sort,
            limit=query.limit,
            node=query.node,
            namespace=query.namespace,
            job=query.job,
            allowed=namespaces,
        )
        pages: list[Page] = []
        unreachable = await self._feed.read_all(selection, pages.append)
        newest, listed = await _newest_reports(pages)
        top, allocations = keep_busiest(listed, selection), list[AllocationUsageRow]()
        for first in range(0, len(top), CHUNK_ITEMS):
            allocations += map(_allocation_row, top[first : first + CHUNK_ITEMS])
            await asyncio.sleep(0)
        store = self._state.store
        used = attrgetter("cpu_millicores" if query.sort == "cpu" else "memory_bytes")
        names = [] if namespaces else [node for node in store.nodes.slot_of if query.node in ("", node)]
        names.sort(key=lambda node: -used(newest[node]) if node in newest else 1)
        nodes: list[NodeUsageRow] = []
        for node in sorted(names[: min(max(query.limit, NODES_LISTED[0]), NODES_LISTED[1])]):
            if node in store.nodes.slot_of:
                nodes.append(_node_row(store, node, newest.get(node)))
                if len(nodes) % (CHUNK_ITEMS // 10) == 0:
                    await asyncio.sleep(0)
        return UsageResponse(
            nodes=nodes,
            node_count=len(names),
            allocations=allocations,
            truncated=len(listed) > query.limit or any(page.is_truncated for page in pages),
            unreachable=unreachable,
        )

    async def metrics(self, call: Call) -> bytes:
        """Return the metrics of this replica's nodes in the Prometheus text format."""
        lines: list[str] = []
        query: NodeMetricsQuery = call.query
        nodes = self._node_metrics()
        selected = {node: nodes[node] for node in sorted(nodes) if crc32(node.encode()) % query.shards == query.shard}
        for line in render_node_metrics(selected):
            lines.append(line)
            if len(lines) % CHUNK_ITEMS == 0:
                await asyncio.sleep(0)
        return "".join(lines).encode()


async def _newest_reports(pages: Sequence[Page]) -> tuple[dict[str, NodeSample], list[Sample]]:
    """Merge the replicas' pages. Just after an agent has moved, two have a recent heartbeat, and the later one wins."""
    newest: dict[str, NodeSample] = {}
    for page in pages:
        for node, reported in page.nodes.items():
            if node not in newest or reported.heartbeat > newest[node].heartbeat:
                newest[node] = reported
        await asyncio.sleep(0)
    samples = [sample for page in pages for sample in page.samples if page.nodes[sample.node] is newest[sample.node]]
    return newest, samples


def _amounts(cpu_millicores: int, memory_bytes: int) -> CpuAndMemory:
    return CpuAndMemory(cpu_millicores=cpu_millicores, memory_bytes=memory_bytes)


def _percent(pressure: Pressure) -> PressurePercent:
    cpu, memory, io = (thousandths / 10 for thousandths in pressure)
    return PressurePercent(cpu=cpu, memory=memory, io=io)


def _node_row(store: StateStore, node: str, reported: NodeSample | None) -> NodeUsageRow:
    slot = store.nodes.slot_of[node]
    entry, requests = store.nodes.entries[slot], store.nodes.used(slot)
    return NodeUsageRow(
        id=node,
        state=entry.display_state,
        allocations=len(store.nodes.rows[slot]),
        usage=None if reported is None else _amounts(reported.cpu_millicores, reported.memory_bytes),
        requests=_amounts(requests.cpu_millicores, requests.memory_bytes),
        capacity=_amounts(entry.capacity.cpu_millicores, entry.capacity.memory_bytes),
        pressure_percent=None if reported is None else _percent(reported.pressure),
    )


def _allocation_row(sample: Sample) -> AllocationUsageRow:
    cpu_millicores, memory_bytes, pids = sample.usage
    return AllocationUsageRow(
        id=sample.allocation,
        job=sample.allocation.rpartition(".")[0],
        node=sample.node,
        usage=MeasuredUsage(cpu_millicores=cpu_millicores, memory_bytes=memory_bytes, pids=pids),
        requests=_amounts(*sample.requests),
        limits=UsageLimits(cpu_millicores=sample.limits[0] or None, memory_bytes=sample.limits[1] or None),
        pressure_percent=_percent(sample.pressure),
    )


_NODE_VALUES: Final[tuple[tuple[str, str, Callable[[NodeMetrics], float]], ...]] = (
    ("node_cpu_seconds_total", "CPU time of the node's workloads", lambda node: node.cpu_ns / 1e9),
    ("node_memory_bytes", "Memory of the node's workloads, with page cache", lambda node: node.memory_bytes),
    ("node_oom_kills_total", "Container runs in which the OOM killer killed a process", lambda node: node.oom_kills),
    ("node_start_failures_total", "Attempts that could not be started or restarted", lambda node: node.start_failures),
    ("node_image_pull_failures_total", "Image pulls that failed", lambda node: node.pull_failures),
)
_NODE_TIMINGS: Final[tuple[tuple[str, str, Callable[[NodeMetrics], Timings]], ...]] = (
    ("node_start_seconds", "From receiving an assignment until its process runs", lambda node: node.starts),
    ("node_image_pull_seconds", "Image pulls, including checks that find the image cached", lambda node: node.pulls),
)
_JOB_VALUES: Final[tuple[tuple[str, str, Callable[[JobMetrics], float]], ...]] = (
    ("workload_cpu_seconds_total", "CPU time", lambda job: job.cpu_ns / 1e9),
    ("workload_cpu_periods_total", "Periods of the CPU limit with runnable processes", lambda job: job.periods),
    ("workload_cpu_throttled_periods_total", "Periods that reached the CPU limit", lambda job: job.throttled_periods),
    ("workload_cpu_pressure_seconds_total", "Time spent waiting for a CPU (PSI)", lambda job: job.stalled_us[0] / 1e6),
    ("workload_memory_pressure_seconds_total", "Time spent waiting for memory", lambda job: job.stalled_us[1] / 1e6),
    ("workload_io_pressure_seconds_total", "Time spent waiting for I/O", lambda job: job.stalled_us[2] / 1e6),
    ("workload_memory_bytes", "Memory, with page cache", lambda job: job.memory_bytes),
    ("workload_oom_kills_total", "Container runs in which the OOM killer killed a process", lambda job: job.oom_kills),
    ("workload_probe_failures_total", "Failed checks of all probes", lambda job: job.probe_failures),
)


_SERIES_PER_NODE: Final = (
    len(_NODE_VALUES) + 1 + len(PROBES) + len(PRESSURES) + len(_NODE_TIMINGS) * (len(BUCKETS_S) + 3)
)


def render_node_metrics(reports: Mapping[str, NodeMetrics]) -> Iterator[str]:
    """Yield the lines of the Prometheus text format. Names are validated DNS labels, so they need no escaping.

    prometheus_client renders everything in one call, which would block the event loop of a replica with many nodes.
    There are at most `SERIES_MAX` series. Those of workloads are left out first, and then the last nodes.
    """
    series_max = SERIES_MAX - 2  # two series report what was left out
    nodes = dict(islice(reports.items(), series_max // _SERIES_PER_NODE))
    jobs_max = (series_max - len(nodes) * _SERIES_PER_NODE) // len(_JOB_VALUES)
    jobs: list[tuple[str, JobMetrics]] = []
    for node, report in nodes.items():
        if len(jobs) < jobs_max:
            jobs += [(node, job) for job in report.jobs.decode()[: jobs_max - len(jobs)]]
            yield from repeat("", report.jobs.count)  # the caller pauses after a number of lines
    name = "node_metrics_truncated"
    yield _header(name, "Nodes, and jobs on nodes, left out of this scrape; see `?shards=`")
    yield f'skerry_{name}{{kind="node"}} {len(reports) - len(nodes)}\n'
    yield f'skerry_{name}{{kind="workload"}} {sum(report.jobs.count for report in reports.values()) - len(jobs)}\n'
    yield from _node_lines(nodes)
    for name, description, of_job in _JOB_VALUES:
        yield _header(name, description)
        for node, job in jobs:
            labels = f'node="{node}",namespace="{job.namespace}",workload="{job.name}"'
            yield f"skerry_{name}{{{labels}}} {of_job(job)}\n"


def _node_lines(nodes: Mapping[str, NodeMetrics]) -> Iterator[str]:
    """Yield the series of whole nodes. The text format requires them to be grouped by metric, not by node."""
    for name, description, of_node in _NODE_VALUES:
        yield _header(name, description)
        yield from (f'skerry_{name}{{node="{node}"}} {of_node(metrics)}\n' for node, metrics in nodes.items())
    name = "node_certificate_expiry_timestamp_seconds"
    yield _header(name, "When the node's certificate expires")
    for node, metrics in nodes.items():
        if metrics.certificate_expires_s:
            yield f'skerry_{name}{{node="{node}"}} {metrics.certificate_expires_s}\n'
    name = "node_probe_failures_total"
    yield _header(name, "Failed checks, by kind of probe")
    for node, metrics in nodes.items():
        for probe, count in zip(PROBES, metrics.probe_failures, strict=True):
            yield f'skerry_{name}{{node="{node}",probe="{probe}"}} {count}\n'
    name = "node_pressure_seconds_total"
    yield _header(name, "Time in which some workload waited for a resource (PSI)")
    for node, metrics in nodes.items():
        for resource, stalled_us in zip(PRESSURES, metrics.stalled_us, strict=True):
            yield f'skerry_{name}{{node="{node}",resource="{resource}"}} {stalled_us / 1e6}\n'
    for name, description, timings_of in _NODE_TIMINGS:
        yield _header(name, description, "histogram")
        for node, metrics in nodes.items():
            timings = timings_of(metrics)
            for bound, count in zip((*BUCKETS_S, "+Inf"), accumulate(timings.counts), strict=True):
                yield f'skerry_{name}_bucket{{node="{node}",le="{bound}"}} {count}\n'
            yield f'skerry_{name}_count{{node="{node}"}} {sum(timings.counts)}\n'
            yield f'skerry_{name}_sum{{node="{node}"}} {timings.total_ns / 1e9}\n'


def _header(name: str, description: str, kind: str = "") -> str:
    kind = kind or ("counter" if name.endswith("_total") else "gauge")
    return f"# HELP skerry_{name} {description}\n# TYPE skerry_{name} {kind}\n"
