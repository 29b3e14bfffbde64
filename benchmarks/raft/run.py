"""Measure durable writes, linearizable reads and leader failover on three replicas, next to etcd and PySyncObj.

Each round measures the raw disk and loopback, then each system in turn on a new cluster. Ratios compare figures from
the same rounds.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct

from benchmarks.machine import OtherLoad, cpu_s, disk_floor, environment, loopback_floor, memory_mib, wait_until_quiet
from benchmarks.raft.cluster import ELECTION_TIMEOUT_MS, Cluster, LeaderFault, LoadFailed
from benchmarks.raft.peers.etcd import Etcd
from benchmarks.raft.peers.pysyncobj import PySyncObj
from cluster.telemetry.histogram import BOUNDS_NS

WARM_S = 0.5
DISK_S = 0.5
QUIET_SHARE, QUIET_TIMEOUT_S = 0.25, 10.0
HTTP_OUTSTANDING = 64
LOSSES_MAX = 10
CPU = "cpu_s_per_1000"
"""CPU seconds of all servers per 1,000 calls. This figure depends least on other load on the machine."""
TUNED_MS = (ELECTION_TIMEOUT_MS // 5, ELECTION_TIMEOUT_MS)
"""etcd's heartbeat interval, the longest that it allows, and election timeout."""

Figures = dict[str, float]


class Peers(Struct, frozen=True):
    """Paths of etcd's load generator and of PySyncObj, or None where one is unavailable."""

    etcd: Path | None = None
    pysyncobj: Path | None = None
    notes: dict[str, str] = {}
    """A description of each system, or the reason why it is missing."""


async def run_bench(
    *, runs: int, seconds: float, outstanding: Sequence[int], strikes: int, peers: Peers | None = None
) -> dict[str, Any]:
    """Run the benchmark and return {environment, runs, peers, results, ratios}.

    Args:
        runs: Number of rounds. The median is reported.
        seconds: Duration of one load.
        outstanding: Numbers of proposals in flight, one load each.
        strikes: How many times the leader is killed, partitioned and stopped.
        peers: Other systems to measure in the same rounds.
    """
    depths, peers = sorted(outstanding), peers or Peers()
    measured: list[Figures] = []
    conditions: list[Figures] = []
    with tempfile.TemporaryDirectory(prefix="skerry-bench-") as place:
        for run in range(runs):
            await wait_until_quiet(QUIET_SHARE, QUIET_TIMEOUT_S)
            directory, load = Path(place) / f"run{run}", os.getloadavg()[0]
            figures, foreign = await _floors(directory), [0.0]
            for measure in (_skerry, _etcd, _pysyncobj):
                found = await measure(directory, seconds, depths, peers)
                foreign.append(found.pop("foreign", 0.0))
                figures |= found
            measured.append(figures)
            conditions.append({"load_average": round(load, 2), "foreign_cpu": round(max(foreign), 3)})
        struck = await _failovers(Path(place), strikes, peers) if strikes else {}
    series = {name: [figures[name] for figures in measured] for name in measured[0]} | struck
    return {
        "environment": {
            **environment(),
            "conditions": conditions,
            "election_timeout_ms": ELECTION_TIMEOUT_MS,
            "seconds": seconds,
            "outstanding": depths,
            "strikes": strikes,
        },
        "runs": runs,
        "peers": {
            "disk": "pwrite and fdatasync of 200 bytes in a zero-filled file, nothing else running of ours",
            **peers.notes,
        },
        "results": {name: spread(values) for name, values in series.items()},
        "ratios": {name: ratio(series[above], series[below]) for name, above, below in _pairs(series, depths)},
    }


# -- one round -----------------------------------------------------------------------------------


async def _floors(directory: Path) -> Figures:
    disk = await asyncio.to_thread(disk_floor, directory, DISK_S)
    loopback = await asyncio.to_thread(loopback_floor)
    return {
        "disk_p50_ms": disk["p50_ms"],
        "disk_p99_ms": disk["p99_ms"],
        "loopback_p50_ms": loopback["p50_ms"],
        "floor_ms": disk["p50_ms"] + loopback["p50_ms"],
    }


async def _skerry(directory: Path, seconds: float, depths: list[int], _: Peers) -> Figures:
    """Measure Skerry inside the leader at each depth, and over HTTP."""
    figures: Figures = {}
    async with Cluster(directory / "skerry") as cluster:
        foreign = OtherLoad(cluster.pids)
        for depth in depths:
            figures |= await _at_leader(cluster, partial(_inside, cluster, depth, seconds))
        for what, way in (("http", "http"), ("get", "reads")):
            load = partial(_client, cluster, what, HTTP_OUTSTANDING, seconds)
            figures |= _named(way, HTTP_OUTSTANDING, await _at_leader(cluster, load))
        return figures | {"memory_mib": memory_mib(cluster.pids), "foreign": foreign.share()}


async def _at_leader(cluster: Cluster, load: Callable[[str], Awaitable[Figures]]) -> Figures:
    """Run a load at the leader."""

    async def at_leader() -> Figures:
        return await load(await cluster.leader())

    return await _with_retries(at_leader)


async def _with_retries(load: Callable[[], Awaitable[Figures]]) -> Figures:
    """Run a load, and repeat it if the leader changes meanwhile, which can happen on a busy machine."""
    for _ in range(LOSSES_MAX):
        try:
            return await load()
        except LoadFailed as error:
            print(f"a load is repeated: {error.message}", file=sys.stderr)
    raise LoadFailed(f"none of {LOSSES_MAX} loads was carried out to its end; the machine is too busy to measure")


async def _inside(cluster: Cluster, depth: int, seconds: float, leader: str) -> Figures:
    asked = cluster.processes[leader].call("load", outstanding=depth, seconds=seconds, warm_s=WARM_S)
    load = await _with_cpu_cost(cluster.pids, seconds, asked)
    return {
        f"commits_per_s_{depth}": load["per_s"],
        **{f"{name}_{depth}": load[name] for name in ("p50_ms", "p99_ms", "writes_per_s", CPU)},
        f"loop_p99_ms_{depth}": _bucket_ms(load["turns"], 0.99, load["turn_max_ms"]),
        f"loop_max_ms_{depth}": load["turn_max_ms"],
    }


async def _client(cluster: Cluster, what: str, depth: int, seconds: float, leader: str) -> Figures:
    load = client_load(what, cluster.apis[leader], cluster.token, depth, seconds)
    return await _with_cpu_cost(cluster.pids, seconds, load)


async def _with_cpu_cost(pids: Sequence[int], seconds: float, load: Awaitable[dict[str, Any]]) -> dict[str, Any]:
    """Run a load and add its CPU cost per 1,000 calls, assuming that the warm-up ran at the same rate."""
    begun_s = cpu_s(pids)
    figures = await load
    return figures | {CPU: (cpu_s(pids) - begun_s) / (figures["per_s"] * (seconds + WARM_S)) * 1000}


async def _etcd(directory: Path, seconds: float, depths: list[int], peers: Peers) -> Figures:
    """Measure etcd's leader through its Go client and its JSON gateway."""
    if peers.etcd is None:
        return {}
    figures: Figures = {}
    async with Etcd(directory / "etcd", peers.etcd) as etcd:
        leader = await etcd.leader()
        foreign = OtherLoad(etcd.pids)
        loads = [("etcd", depth, etcd.load("put", depth, seconds, WARM_S)) for depth in depths]
        loads.append(("etcd_reads", HTTP_OUTSTANDING, etcd.load("get", HTTP_OUTSTANDING, seconds, WARM_S)))
        gateway = client_load("gateway", etcd.address(leader), "", HTTP_OUTSTANDING, seconds)
        for way, depth, load in (*loads, ("etcd_http", HTTP_OUTSTANDING, gateway)):
            figures |= _named(way, depth, await _with_cpu_cost(etcd.pids, seconds, load))
        return figures | {"etcd_memory_mib": memory_mib(etcd.pids), "foreign": foreign.share()}


async def _pysyncobj(directory: Path, seconds: float, depths: list[int], peers: Peers) -> Figures:
    """Measure writes inside PySyncObj's leader at the largest depth."""
    installed, depth = peers.pysyncobj, depths[-1]
    if installed is None:
        return {}

    async def load() -> Figures:
        async with PySyncObj(directory / "pysyncobj", installed) as cluster:
            return await cluster.load(depth, seconds, WARM_S)

    return _named("pysyncobj", depth, await _with_retries(load))


async def client_load(what: str, address: str, token: str, outstanding: int, seconds: float) -> dict[str, float]:
    """Run a load from a separate client process."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.raft.client", what, address, token, str(outstanding), str(seconds),
        str(WARM_S),
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    answer, stderr = await process.communicate()
    if process.returncode:
        raise LoadFailed(f"{what} by a client: {stderr.decode(errors='replace').strip().rpartition(chr(10))[2][:300]}")
    figures: dict[str, float] = json.loads(answer)
    return figures


def _named(way: str, depth: int, load: dict[str, float]) -> Figures:
    return {f"{way}_{name}_{depth}": load[name] for name in ("per_s", "p50_ms", "p99_ms", CPU) if name in load}


# -- the rest ------------------------------------------------------------------------------------


async def _failovers(place: Path, strikes: int, peers: Peers) -> dict[str, list[float]]:
    """Return the milliseconds from each leader fault to the next acknowledged write, per system and fault."""
    taken: dict[str, list[float]] = {}
    for strike, figure in (
        (LeaderFault.KILL, "failover"),
        (LeaderFault.CUT, "cut_failover"),
        (LeaderFault.STOP, "stop_gap"),
    ):
        relayed = strike is LeaderFault.CUT
        async with AsyncExitStack() as stack:
            systems: dict[str, Cluster | Etcd] = {"": Cluster(place / figure, relayed=relayed)}
            if peers.etcd is not None and strike is not LeaderFault.STOP:
                systems["etcd_"] = Etcd(place / f"{figure}-etcd", peers.etcd, relayed=relayed)
                systems["etcd_tuned_"] = Etcd(place / f"{figure}-tuned", peers.etcd, timing=TUNED_MS, relayed=relayed)
            for system in systems.values():
                await stack.enter_async_context(system)
            for _ in range(strikes):
                for name, system in systems.items():
                    taken.setdefault(f"{name}{figure}_ms", []).append(await system.failover_ms(strike))
    return taken


def _pairs(series: dict[str, list[float]], depths: list[int]) -> list[tuple[str, str, str]]:
    """Return (name, numerator, denominator) of each ratio whose figures were measured."""
    few, many = depths[0], depths[-1]
    pairs = [
        (f"commit_{few}_over_disk_and_loopback", f"p50_ms_{few}", "floor_ms"),
        (f"batching_{many}_over_{few}", f"commits_per_s_{many}", f"commits_per_s_{few}"),
        (f"commits_per_sync_{many}", f"commits_per_s_{many}", f"writes_per_s_{many}"),
    ]
    for depth in depths:
        for figure, inside in (("per_s", "commits_per_s"), ("p50_ms", "p50_ms"), ("p99_ms", "p99_ms")):
            pairs.append((f"inside_{figure}_{depth}_over_etcd", f"{inside}_{depth}", f"etcd_{figure}_{depth}"))
        pairs.append((f"cpu_{depth}_over_etcd", f"{CPU}_{depth}", f"etcd_{CPU}_{depth}"))
    at, cpu = f"per_s_{HTTP_OUTSTANDING}", f"{CPU}_{HTTP_OUTSTANDING}"
    pairs += [
        (f"http_cpu_{HTTP_OUTSTANDING}_over_etcd_gateway", f"http_{cpu}", f"etcd_http_{cpu}"),
        (f"reads_cpu_{HTTP_OUTSTANDING}_over_etcd", f"reads_{cpu}", f"etcd_reads_{cpu}"),
        (f"http_{at}_over_etcd_gateway", f"http_{at}", f"etcd_http_{at}"),
        (f"reads_{at}_over_etcd", f"reads_{at}", f"etcd_reads_{at}"),
        (f"inside_per_s_{many}_over_pysyncobj", f"commits_per_s_{many}", f"pysyncobj_per_s_{many}"),
        ("memory_over_etcd", "memory_mib", "etcd_memory_mib"),
    ]
    for figure in ("failover", "cut_failover"):
        pairs.append((f"{figure}_over_etcd", f"{figure}_ms", f"etcd_{figure}_ms"))
        pairs.append((f"{figure}_over_etcd_tuned", f"{figure}_ms", f"etcd_tuned_{figure}_ms"))
    return [pair for pair in pairs if pair[1] in series and pair[2] in series and pair[1] != pair[2]]


def spread(values: Sequence[float]) -> dict[str, float]:
    """Return the median, minimum and maximum."""
    digits = 4
    return {
        "median": round(statistics.median(values), digits),
        "min": round(min(values), digits),
        "max": round(max(values), digits),
    }


def ratio(above: Sequence[float], below: Sequence[float]) -> dict[str, float]:
    """Return the ratio of the medians, and the minimum and maximum over single rounds."""
    ratios = [one / other for one, other in zip(above, below, strict=True)]
    return {**spread(ratios), "median": round(statistics.median(above) / statistics.median(below), 4)}


def _bucket_ms(counts: list[int], share: float, max_ms: float) -> float:
    """Return the upper bound of the histogram bucket that holds the quantile, capped at `max_ms`."""
    wanted, seen = share * sum(counts), 0
    for bucket, counted in enumerate(counts):
        seen += counted
        if counted and seen >= wanted:
            return min(max_ms, BOUNDS_NS[bucket] / 1e6) if bucket < len(BOUNDS_NS) else max_ms
    return 0.0
