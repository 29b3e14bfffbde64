"""Measure the path from HTTP submission to committed placement on three replicas with durable logs.

Jobs have 1 to 50 allocations. The closed loop keeps a fixed number of jobs pending. The open loop submits at a fixed
rate and measures latency from the scheduled submission time. A placement counts when it appears in the leader's event
stream. One load kills the leader, and every acknowledged job must still be placed.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np

from benchmarks.machine import OtherLoad, machine
from benchmarks.submit.cluster import Cluster
from benchmarks.submit.load import SIZE_MAX, Events, LoadGenerator, Submitted
from benchmarks.submit.replica import Reading

WARM_S: Final = 2.0


async def run_bench(
    *, owners: list[int], seconds: float, per_s: float, callers: int, nodes: int, stuck: int, say: Callable[[str], None]
) -> dict[str, Any]:
    """Measure each number of shard owners, then a leader failure, then with every callback timed.

    Args:
        owners: Numbers of replicas that place jobs. The last two loads use the last number.
        seconds: Duration of one load.
        per_s: Placements per second offered by the open loop.
        callers: Concurrency of the closed loop.
        nodes: Number of nodes with a session.
        stuck: Number of unschedulable jobs that stay pending throughout.
        say: Receives progress messages.
    """
    shards = {}
    for count in owners:
        say(f"{count} of 3 replicas place: {per_s:g} placements a second, then {callers} jobs pending")
        async with _cluster(count, nodes, stuck) as cluster:
            offered = await _measured(
                cluster, "open", lambda driver: driver.open_loop(per_s, WARM_S + seconds), seconds
            )
            closed = await _measured(
                cluster, "closed", lambda driver: driver.closed_loop(callers, WARM_S + seconds), seconds
            )
        shards[str(count)] = {"closed": closed, "open": offered}
    say(f"{per_s:g} placements a second, and the leader is killed")
    async with _cluster(owners[-1], nodes, stuck) as cluster:
        killed = await _killed(cluster, per_s, seconds)
    say(f"{callers} jobs pending, and every step of the event loops is timed")
    async with _cluster(owners[-1], nodes, stuck, steps=True) as cluster:
        timed = await _measured(
            cluster, "closed", lambda driver: driver.closed_loop(callers, WARM_S + seconds), seconds
        )
    environment = {
        **machine(),
        "nodes": nodes,
        "stuck": stuck,
        "seconds": seconds,
        "offered_per_s": per_s,
        "callers": callers,
    }
    return {"environment": environment, "owners": shards, "leader_killed": killed, "steps_timed": timed}


async def compare_tls(
    *, owners: int, seconds: float, callers: int, nodes: int, stuck: int, rounds: int, say: Callable[[str], None]
) -> dict[str, Any]:
    """Measure the closed loop `rounds` times with and without TLS, alternating so that drift affects both alike."""
    rates: dict[str, list[float]] = {"clear": [], "tls": []}
    for number in range(rounds):
        for mode in sorted(rates, reverse=number % 2 == 1):
            async with _cluster(owners, nodes, stuck, tls=mode == "tls") as cluster:
                found = await _measured(
                    cluster, "closed", lambda driver: driver.closed_loop(callers, WARM_S + seconds), seconds
                )
            rates[mode].append(found["placements_per_s"])
            say(f"round {number + 1}, {mode}: {found['placements_per_s']:,.0f} placements a second")
    environment = {**machine(), "nodes": nodes, "stuck": stuck, "seconds": seconds, "callers": callers}
    cost = 1 - median(rates["tls"]) / median(rates["clear"])
    return {"environment": environment, "placements_per_s": rates, "cost_share": cost}


def tls_table(result: dict[str, Any]) -> str:
    """Format the result of `compare_tls`."""
    lines = ["| links and API | placements a second, median | range |", "| --- | ---: | ---: |"]
    for mode, words in (("clear", "clear text"), ("tls", "TLS")):
        rates = result["placements_per_s"][mode]
        lines.append(f"| {words} | {median(rates):,.0f} | {min(rates):,.0f} to {max(rates):,.0f} |")
    return "\n".join([*lines, "", f"TLS costs {result['cost_share']:.1%} of the throughput."])


@asynccontextmanager
async def _cluster(
    owners: int, nodes: int, stuck: int, *, steps: bool = False, tls: bool = False
) -> AsyncIterator[Cluster]:
    with TemporaryDirectory(prefix="skerry-bench-") as place:
        async with Cluster(Path(place), owners=owners, nodes=nodes, steps=steps, tls=tls) as cluster:
            await LoadGenerator(Events(cluster), "stuck").submit_blockers(stuck)
            yield cluster


async def _measured(
    cluster: Cluster, name: str, load: Callable[[LoadGenerator], Awaitable[None]], seconds: float
) -> dict[str, Any]:
    """Run one load. The warm-up counts only for CPU time, conflicts and rejections."""
    leader, events = await cluster.leader(), Events(cluster)
    driver = LoadGenerator(events, name)
    before = await cluster.outcomes()
    async with events.following(leader):
        foreign, used, began_s = OtherLoad(cluster.pids), cluster.cpu_s(), time.monotonic() + WARM_S
        await load(driver)
        spent = cluster.cpu_s()
    placed = sum(len(job.placed) for job in driver.jobs.values())
    return {
        **_figures(list(driver.jobs.values()), began_s, seconds),
        **_conflicts(await cluster.outcomes() - before),
        **_loop_latency([cluster.readings(name, began_s, began_s + seconds) for name in cluster.replicas]),
        "cpu_ms_per_placement": {
            {leader: "leader"}.get(name, name): round(1e3 * (now - used[name]) / placed, 3)
            for name, now in spent.items()
        },
        "others_share": round(foreign.share(), 2),
    }


def _figures(jobs: Sequence[Submitted], began_s: float, seconds: float) -> dict[str, float]:
    """Compute throughput and latency within the measurement window."""
    counted = [job for job in jobs if began_s <= job.due_s < began_s + seconds]
    made = sum(began_s <= at < began_s + seconds for job in jobs for at in job.placed.values())
    taken_ms = np.array([1e3 * (at - job.due_s) for job in counted for at in job.placed.values()])
    quantiles = np.quantile(taken_ms, [0.5, 0.95, 0.99]) if len(taken_ms) else np.full(3, np.inf)
    return {
        "placements_per_s": round(made / seconds, 1),
        **{f"p{share}_ms": round(float(value), 2) for share, value in zip((50, 95, 99), quantiles, strict=True)},
        "placed_share": len(taken_ms) / max(1, sum(job.size for job in counted)),
    }


def _conflicts(outcomes: Counter[str]) -> dict[str, float]:
    """Return the shares of proposed placements that conflicted, and that were rejected."""
    proposed = max(1, outcomes.total())
    return {
        "conflict_share": (outcomes["spare"] + outcomes["refused"]) / proposed,
        "refused_share": outcomes["refused"] / proposed,
    }


def _loop_latency(replicas: Sequence[Sequence[Reading]]) -> dict[str, float]:
    """Return the event loop latencies of the worst replica."""
    replicas = [readings for readings in replicas if readings]
    found = _tail("timer_late", [[late for reading in readings for late in reading.late_ms] for readings in replicas])
    steps_ms = [[took / 1e6 for reading in readings for took in reading.steps_ns] for readings in replicas]
    if all(steps_ms):
        used_ms = [1e3 * sum(reading.used_s for reading in readings) for readings in replicas]
        found |= _tail("step", steps_ms)
        found["in_steps_share"] = min(
            sum(durations_ms) / used for durations_ms, used in zip(steps_ms, used_ms, strict=True)
        )
    return found


def _tail(name: str, replicas_ms: Sequence[Sequence[float]]) -> dict[str, float]:
    return {
        f"{name}_p99_ms": round(max(float(np.quantile(durations_ms, 0.99)) for durations_ms in replicas_ms), 2),
        f"{name}_max_ms": round(max(map(max, replicas_ms)), 2),
    }


async def _killed(cluster: Cluster, per_s: float, seconds: float) -> dict[str, Any]:
    """Kill the leader halfway through an open-loop load, and observe from another replica."""
    leader = await cluster.leader()
    witness = next(name for name in cluster.replicas if name != leader)
    events = Events(cluster)
    driver = LoadGenerator(events, "killed")
    async with events.following(witness), asyncio.TaskGroup() as group:
        began_s = time.monotonic()
        group.create_task(driver.open_loop(per_s, seconds))
        await asyncio.sleep(seconds / 2)
        await cluster.kill(leader)
    acknowledged = {name: job for name, job in driver.jobs.items() if job.acknowledged}
    there = await cluster.job_ids(witness)
    moments = sorted(at for job in driver.jobs.values() for at in job.placed.values())
    return {
        **_figures(list(driver.jobs.values()), began_s, seconds),
        "acknowledged_jobs": len(acknowledged),
        "lost_jobs": sum(name not in there or not job.all_placed.is_set() for name, job in acknowledged.items()),
        "longest_pause_ms": round(1e3 * max(after - at for at, after in pairwise(moments)), 1),
    }


_ROWS: Final = {
    "placements_per_s": "placements a second",
    "p50_ms": "submission to committed placement, p50, ms",
    "p95_ms": "… p95, ms",
    "p99_ms": "… p99, ms",
    "placed_share": "placed, of what was submitted",
    "conflict_share": "conflicts, of the placements proposed",
    "refused_share": "… rejected, because no fallback node fit",
    "step_p99_ms": "event loop blocked by one step, p99, ms",
    "step_max_ms": "… longest, ms",
    "in_steps_share": "… of the loop's CPU time, in timed steps",
    "timer_late_p99_ms": "timer lateness, p99, ms",
    "timer_late_max_ms": "… at most, ms",
    "acknowledged_jobs": "jobs acknowledged",
    "lost_jobs": "of these lost",
    "longest_pause_ms": "longest time without a placement, ms",
}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result for `docs/component-benchmarks.md`."""
    at = result["environment"]
    columns = {}
    for count, found in result["owners"].items():
        columns[f"{count} of 3 schedule, {at['callers']} jobs pending"] = found["closed"]
        columns[f"{count} of 3 schedule, {at['offered_per_s']:g}/s offered"] = found["open"]
    columns["the same, leader killed"] = result["leader_killed"]
    columns[f"{at['callers']} jobs pending, steps timed"] = result["steps_timed"]
    lines = [f"| figure | {' | '.join(columns)} |", "| --- |" + " ---: |" * len(columns)]
    for name, words in _ROWS.items():
        lines.append(f"| {words} | {' | '.join(_shown(name, found) for found in columns.values())} |")
    lines.append(f"| CPU ms a placement | {' | '.join(map(_cpu_shown, columns.values()))} |")
    shares = [found["others_share"] for row in result["owners"].values() for found in row.values()]
    sentences = (
        f"{at['nodes']} nodes with a session each, {at['stuck']:,} unschedulable jobs, "
        f"jobs of 1 to {SIZE_MAX}, loads of {at['seconds']:g} s "
        f"({at['cpu']}, {at['cpus']} CPUs, Python {at['python']}). "
        f"Other processes used {min(shares):.0%} to {max(shares):.0%} of the machine."
    )
    return "\n".join([*lines, "", sentences])


def _shown(name: str, found: Mapping[str, Any]) -> str:
    value = found.get(name)
    if value is None:
        return ""
    return (
        f"{value:.2%}"
        if name.endswith("_share")
        else f"{value:,.0f}"
        if value >= 100 or isinstance(value, int)
        else f"{value:.1f}"
    )


def _cpu_shown(found: Mapping[str, Any]) -> str:
    return " · ".join(f"{name} {used:.2f}" for name, used in found.get("cpu_ms_per_placement", {}).items())
