"""Time how soon real replicas respond around failures and stops, and what a trace event costs.

``python -m benchmarks.response_times [ROUNDS]`` prints a table for docs/component-benchmarks.md, and exits with 1 if a
round misses a goal. The tests check the results of these operations but not their times, which depend on the load.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from cluster.runtime.clock import SystemClock
from cluster.runtime.compat import patch_asyncio_timeout
from cluster.telemetry.trace import file_tracer
from testbed.clusters.replicas import ReplicaCluster

EVENTS: Final = 1000
EVENT_GOAL_US: Final = 5
Operation = Callable[[ReplicaCluster, str], Awaitable[float]]
"""Takes a formed cluster and its leader, and returns milliseconds."""


async def _timed_ms(operation: Awaitable[object]) -> float:
    began_s = time.perf_counter()
    await operation
    return 1000 * (time.perf_counter() - began_s)


async def write_after_signal(number: int, cluster: ReplicaCluster, leader: str) -> float:
    process = cluster.replicas[leader].process
    assert process is not None
    process.send_signal(number)
    if number == signal.SIGKILL:
        await process.wait()
    return await _timed_ms(cluster.submit("after", via=next(cluster.followers(leader))))


async def status_without_quorum(cluster: ReplicaCluster, leader: str) -> float:
    for name in cluster.followers(leader):
        await cluster.replicas[name].kill()
    return await _timed_ms(cluster.call("GET", "/v1/status", via=leader))


async def stop(cluster: ReplicaCluster, leader: str) -> float:
    return await _timed_ms(cluster.replicas[leader].stop())


async def stop_with_event_stream(cluster: ReplicaCluster, leader: str) -> float:
    assert cluster.http is not None
    headers = {"Authorization": f"Bearer {cluster.api_token}"}
    async with cluster.http.get(f"{cluster.url(leader)}/v1/events", headers=headers, raise_for_status=True):
        return await stop(cluster, leader)


GOALS_MS: Final[dict[str, tuple[Operation, int]]] = {
    "A write after the leader is killed": (partial(write_after_signal, signal.SIGKILL), 2000),
    # As in a partition, the connections of a frozen leader stay open and deliver nothing.
    "A write after the leader is frozen": (partial(write_after_signal, signal.SIGSTOP), 2000),
    "The status without a quorum": (status_without_quorum, 1000),
    "Stopping the leader": (stop, 2000),
    "Stopping the leader with an open event stream": (stop_with_event_stream, 2000),
}


async def measure_ms(operation: Operation, directory: Path) -> float:
    """Time one operation on a new cluster of three replicas."""
    async with ReplicaCluster(directory) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        await cluster.submit("before", via=leader)
        return await operation(cluster, leader)


def event_cost_us(directory: Path) -> float:
    """Return what an event costs its caller in the fastest of 20 batches. The others include the writer's thread."""
    tracer = file_tracer("n1", directory, SystemClock(), incarnation="00000000")
    costs_us = []
    for _ in range(20):
        began_s = time.perf_counter()
        for number in range(EVENTS):
            tracer.emit("send", m="n1/0/1", to="n2", type="append", bytes=512, term=3, index=number)
        costs_us.append(1e6 * (time.perf_counter() - began_s) / EVENTS)
        tracer.flush()
    tracer.close()
    return min(costs_us)


def print_row(name: str, samples: list[float], goal: int, unit: str) -> bool:
    """Print a row of the table, and return whether every sample met the goal."""
    is_met = max(samples) < goal
    cells = [name, f"{median(samples):.1f} {unit}", f"{max(samples):.1f} {unit}", f"{goal} {unit}"]
    print(f"| {' | '.join(cells)} | {'met' if is_met else '**missed**'} |")
    return is_met


async def main(rounds: int) -> int:
    """Print the table, and return the exit code."""
    rows = []
    with TemporaryDirectory(prefix="skerry-response-times-") as place:
        for row, (name, (operation, goal_ms)) in enumerate(GOALS_MS.items()):
            samples = [await measure_ms(operation, Path(place, f"{row}-{number}")) for number in range(rounds)]
            rows.append((name, samples, goal_ms, "ms"))
        samples = [event_cost_us(Path(place, f"trace-{number}")) for number in range(rounds)]
        rows.append(("Emitting a trace event", samples, EVENT_GOAL_US, "µs"))
    print(f"| Operation | Median of {rounds} | Maximum | Goal | Result |\n| --- | ---: | ---: | ---: | --- |")
    met = [print_row(*row) for row in rows]
    return int(not all(met))


if __name__ == "__main__":
    patch_asyncio_timeout()
    sys.exit(asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 5)))
