"""The endpoints that serve what agents measure: current usage, and the nodes' Prometheus metrics.

An agent sends its heartbeats to one replica only. `/v1/usage` therefore asks all replicas. `/metrics/nodes` covers only
the nodes of this replica, because Prometheus scrapes all of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import Annotated, Any, Final, Literal
from zlib import crc32

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.http.server import Call
from scheduler.model.node_metrics import (
    BUCKETS_S,
    NO_PRESSURE,
    PRESSURES,
    PROBES,
    AllocationUsage,
    JobMetrics,
    NodeMetrics,
    Pressure,
    Timings,
)
from scheduler.replication.proposals import Peers, decode_rpc
from scheduler.sessions.registry import SessionRegistry
from scheduler.state import ClusterState
from scheduler.state.store import StateStore
from skerry.base.errors import SkerryError

USAGE_RPC: Final = "usage"
RPC_TIMEOUT_S: Final = 2.0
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


class _Allocation(Struct, frozen=True, gc=False, array_like=True):
    id: str
    node: str
    usage: AllocationUsage
    requests: tuple[int, int]
    limits: tuple[int, int]
    pressure: Pressure = NO_PRESSURE


class _Report(Struct, frozen=True, array_like=True):
    """One replica's part. `nodes` holds (heartbeat number, millicores, bytes). `matched` may exceed the limit."""

    nodes: dict[str, tuple[int, int, int]]
    allocations: list[_Allocation]
    matched: int
    pressure: dict[str, Pressure] = {}
    """By node."""


_request_decoder = msgspec.msgpack.Decoder(tuple[UsageQuery, tuple[str, ...]])
_report_decoder = msgspec.msgpack.Decoder(_Report)


class UsageHandlers:
    """Handlers for `/v1/usage` and `/metrics/nodes`. `others` returns the IDs of the other replicas."""

    def __init__(
        self, *, state: ClusterState, sessions: SessionRegistry, others: Callable[[], Sequence[str]], peers: Peers
    ) -> None:
        self._state = state
        self._sessions = sessions
        self._others = others
        self._peers = peers

    async def show(self, call: Call) -> dict[str, Any]:
        """Return the usage of nodes and allocations. The usage of a node without a recent heartbeat is null.

        Only the busiest nodes and allocations are listed. A token that is limited to namespaces gets their allocations,
        and no nodes.
        """
        query: UsageQuery = call.query
        namespaces = call.caller.namespaces
        others, body = self._others(), msgspec.msgpack.encode((query, namespaces))
        answers = await asyncio.gather(self._local(query, namespaces), *(self._ask(peer, body) for peer in others))
        reports = [report for report in answers if report is not None]
        newest: dict[str, tuple[int, int, int]] = {}
        pressure: dict[str, Pressure | None] = {}
        for report in reports:  # just after an agent has moved, two replicas have a recent heartbeat
            newer = {node: each for node, each in report.nodes.items() if each > newest.get(node, (0,))}
            newest |= newer
            pressure |= {node: report.pressure.get(node) for node in newer}
            await asyncio.sleep(0)
        listed = [each for one in reports for each in one.allocations if one.nodes[each.node] is newest.get(each.node)]
        top, allocations = _top(listed, query), list[dict[str, Any]]()
        for first in range(0, len(top), CHUNK_ITEMS):
            allocations += map(_allocation_row, top[first : first + CHUNK_ITEMS])
            await asyncio.sleep(0)
        store, column = self._state.store, 1 if query.sort == "cpu" else 2
        names = [] if namespaces else [node for node in store.nodes.slot_of if query.node in ("", node)]
        names.sort(key=lambda node: -newest[node][column] if node in newest else 1)
        nodes: list[dict[str, Any]] = []
        for node in sorted(names[: min(max(query.limit, NODES_LISTED[0]), NODES_LISTED[1])]):
            if node in store.nodes.slot_of:
                nodes.append(_node_row(store, node, newest.get(node)) | _pressure(pressure.get(node)))
                if len(nodes) % (CHUNK_ITEMS // 10) == 0:
                    await asyncio.sleep(0)
        return {
            "v": 1,
            "nodes": nodes,
            "node_count": len(names),
            "allocations": allocations,
            "truncated": len(listed) > query.limit or any(one.matched > query.limit for one in reports),
            "unreachable": [peer for peer, report in zip(others, answers[1:], strict=True) if report is None],
        }

    async def serve(self, body: bytes) -> bytes:
        """Handle a `USAGE_RPC` request. Raises BadRpc."""
        return msgspec.msgpack.encode(await self._local(*decode_rpc(_request_decoder.decode, body)))

    async def metrics(self, call: Call) -> bytes:
        """Return the metrics of this replica's nodes in the Prometheus text format."""
        lines: list[str] = []
        query: NodeMetricsQuery = call.query
        nodes = self._sessions.metrics()
        selected = {node: nodes[node] for node in sorted(nodes) if crc32(node.encode()) % query.shards == query.shard}
        for line in render_node_metrics(selected):
            lines.append(line)
            if len(lines) % CHUNK_ITEMS == 0:
                await asyncio.sleep(0)
        return "".join(lines).encode()

    async def _ask(self, peer: str, body: bytes) -> _Report | None:
        try:
            return _report_decoder.decode(await self._peers.request(peer, USAGE_RPC, body, timeout_s=RPC_TIMEOUT_S))
        except (SkerryError, msgspec.DecodeError):
            return None

    async def _local(self, query: UsageQuery, namespaces: tuple[str, ...]) -> _Report:
        nodes: dict[str, tuple[int, int, int]] = {}
        found: list[_Allocation] = []
        pressure: dict[str, Pressure] = {}
        work, matched, column = 0, 0, 0 if query.sort == "cpu" else 1
        floor = -1  # once the limit is exceeded, a node needs an allocation that uses more than this
        for node, beat in self._sessions.heartbeats().items():
            if query.node in ("", node):
                cpu_millicores = sum(each[0] for each in beat.usage.values())
                nodes[node] = (beat.number, min(cpu_millicores, 1 << 62), beat.node_usage[1])
                pressure[node] = beat.metrics.pressure if beat.metrics else NO_PRESSURE
                stalled = beat.metrics.allocation_pressure if beat.metrics else {}
                if any(each[column] > floor for each in beat.usage.values()):
                    more = list(_allocations(self._state.store, node, beat.usage, query, namespaces))
                    matched += len(more)
                    found += [replace(each, pressure=stalled[each.id]) if each.id in stalled else each for each in more]
                if (work := work + 1 + len(beat.usage)) >= CHUNK_ITEMS:
                    work = 0
                    if len(found) >= query.limit + CHUNK_ITEMS:
                        found = _top(found, query)
                        floor = found[-1].usage[column] if found else 1 << 63
                    await asyncio.sleep(0)
        return _Report(nodes, _top(found, query), matched, pressure)


def _allocations(
    store: StateStore, node: str, usage: Mapping[str, AllocationUsage], query: UsageQuery, namespaces: tuple[str, ...]
) -> Iterator[_Allocation]:
    """Yield the matching allocations. The state decides which are on the node, so a node cannot report another's."""
    slot, attempts = store.nodes.slot_of.get(node), store.attempts
    rows = () if slot is None else store.nodes.rows[slot]
    for name, row in {store.job_of(row).allocation(attempts.ordinal[row]): row for row in rows}.items():
        job = store.job_of(row)
        wanted = query.namespace in ("", job.namespace) and query.job in ("", job.name)
        if wanted and name in usage and (not namespaces or job.namespace in namespaces):
            need, limits = attempts.need(row), store.jobs.spec_of(job, attempts.version[row]).workload.limits
            requests = need.cpu_millicores, need.memory_bytes
            yield _Allocation(name, node, usage[name], requests, (limits.cpu_millicores, limits.memory_bytes))


def _top(allocations: list[_Allocation], query: UsageQuery) -> list[_Allocation]:
    column = 0 if query.sort == "cpu" else 1
    return sorted(allocations, key=lambda each: (-each.usage[column], each.id))[: query.limit]


def _amounts(cpu_millicores: int | None, memory_bytes: int | None) -> dict[str, int | None]:
    return {"cpu_millicores": cpu_millicores, "memory_bytes": memory_bytes}


def _pressure(pressure: Pressure | None) -> dict[str, Any]:
    return {"pressure_percent": pressure and {name: each / 10 for name, each in zip(PRESSURES, pressure, strict=True)}}


def _node_row(store: StateStore, node: str, reported: tuple[int, int, int] | None) -> dict[str, Any]:
    slot = store.nodes.slot_of[node]
    entry, requests = store.nodes.entries[slot], store.nodes.used(slot)
    return {
        "id": node,
        "state": entry.display_state,
        "allocations": len(store.nodes.rows[slot]),
        "usage": None if reported is None else _amounts(*reported[1:]),
        "requests": _amounts(requests.cpu_millicores, requests.memory_bytes),
        "capacity": _amounts(entry.capacity.cpu_millicores, entry.capacity.memory_bytes),
    }


def _allocation_row(each: _Allocation) -> dict[str, Any]:
    return {
        "id": each.id,
        "job": each.id.rpartition(".")[0],
        "node": each.node,
        "usage": _amounts(*each.usage[:2]) | {"pids": each.usage[2]},
        "requests": _amounts(*each.requests),
        "limits": _amounts(each.limits[0] or None, each.limits[1] or None),
        **_pressure(each.pressure),
    }


_NODE_VALUES: Final[tuple[tuple[str, str, Callable[[NodeMetrics], float]], ...]] = (
    ("node_cpu_seconds_total", "CPU time of the node's workloads", lambda node: node.cpu_ns / 1e9),
    ("node_memory_bytes", "Memory of the node's workloads, with page cache", lambda node: node.memory_bytes),
    ("node_oom_kills_total", "Attempts in which the OOM killer killed a process", lambda node: node.oom_kills),
    ("node_start_failures_total", "Attempts that could not be started", lambda node: node.start_failures),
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
    ("workload_oom_kills_total", "Attempts in which the OOM killer killed a process", lambda job: job.oom_kills),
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

    def header(name: str, description: str, kind: str = "") -> str:
        kind = kind or ("counter" if name.endswith("_total") else "gauge")
        return f"# HELP skerry_{name} {description}\n# TYPE skerry_{name} {kind}\n"

    nodes = dict(islice(reports.items(), (SERIES_MAX - 2) // _SERIES_PER_NODE))
    jobs_max = (SERIES_MAX - 2 - len(nodes) * _SERIES_PER_NODE) // len(_JOB_VALUES)
    jobs = list(islice(((node, job) for node, each in nodes.items() for job in each.jobs), jobs_max))
    yield header(name := "node_metrics_truncated", "Nodes, and jobs on nodes, left out of this scrape; see `?shards=`")
    yield f'skerry_{name}{{kind="node"}} {len(reports) - len(nodes)}\n'
    yield f'skerry_{name}{{kind="workload"}} {sum(len(each.jobs) for each in reports.values()) - len(jobs)}\n'
    for name, description, of_node in _NODE_VALUES:
        yield header(name, description)
        yield from (f'skerry_{name}{{node="{node}"}} {of_node(each)}\n' for node, each in nodes.items())
    yield header(name := "node_certificate_expiry_timestamp_seconds", "When the node's certificate expires")
    for node, each in nodes.items():
        if each.certificate_expires_s:
            yield f'skerry_{name}{{node="{node}"}} {each.certificate_expires_s}\n'
    yield header(name := "node_probe_failures_total", "Failed checks, by kind of probe")
    for node, each in nodes.items():
        for probe, count in zip(PROBES, each.probe_failures, strict=True):
            yield f'skerry_{name}{{node="{node}",probe="{probe}"}} {count}\n'
    yield header(name := "node_pressure_seconds_total", "Time in which some workload waited for a resource (PSI)")
    for node, each in nodes.items():
        for resource, stalled_us in zip(PRESSURES, each.stalled_us, strict=True):
            yield f'skerry_{name}{{node="{node}",resource="{resource}"}} {stalled_us / 1e6}\n'
    for name, description, timings_of in _NODE_TIMINGS:
        yield header(name, description, "histogram")
        for node, each in nodes.items():
            timings = timings_of(each)
            for bound, count in zip((*BUCKETS_S, "+Inf"), accumulate(timings.counts), strict=True):
                yield f'skerry_{name}_bucket{{node="{node}",le="{bound}"}} {count}\n'
            yield f'skerry_{name}_count{{node="{node}"}} {sum(timings.counts)}\n'
            yield f'skerry_{name}_sum{{node="{node}"}} {timings.total_ns / 1e9}\n'
    for name, description, of_job in _JOB_VALUES:
        yield header(name, description)
        for node, job in jobs:
            labels = f'node="{node}",namespace="{job.namespace}",workload="{job.name}"'
            yield f"skerry_{name}{{{labels}}} {of_job(job)}\n"
