"""Measure what commit wait adds to a job submission, on three real replicas on this machine.

``python -m benchmarks.commit_wait [WRITES]`` prints a table for docs/component-benchmarks.md. Each row is a new cluster
with a configured clock error ε. One client submits jobs without allocations, one at a time, to the leader and to a
follower.
"""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory

from cluster.runtime.compat import patch_asyncio_timeout
from testbed.clusters.replicas import ReplicaCluster

ERRORS_MS = (4, 50)
WARM_UP = 10


async def latencies_ms(error_ms: int, writes: int) -> dict[str, list[float]]:
    """Return the submission latencies by the role of the receiving replica. An error of 0 turns commit wait off."""
    settings = {"SKERRY_CLOCK_COMMIT_WAIT": str(error_ms > 0).lower(), "SKERRY_CLOCK_ERROR_MS": str(error_ms)}
    with TemporaryDirectory(prefix="skerry-commit-wait-") as place:
        async with ReplicaCluster(Path(place), 3, election_timeout_ms=1000, more=settings) as cluster:
            await cluster.start()
            leader = await cluster.whole()
            found: dict[str, list[float]] = {"leader": [], "follower": []}
            for number in range(WARM_UP + writes):
                for role, replica in zip(found, (leader, next(cluster.followers(leader))), strict=True):
                    began_s = time.perf_counter()
                    await cluster.submit(f"{role}-{number}", via=replica, replicas=0)
                    found[role].append(1000 * (time.perf_counter() - began_s))
            return {role: samples[WARM_UP:] for role, samples in found.items()}


async def main(writes: int) -> None:
    """Print the table."""
    print("| Clock error | At the leader, ms: median (p99) | At a follower |\n| ---: | ---: | ---: |")
    for error_ms in (0, *ERRORS_MS):
        cells = [f"{error_ms} ms" if error_ms else "No commit wait"]
        for samples in (await latencies_ms(error_ms, writes)).values():
            p99 = quantiles(samples, n=100, method="inclusive")[-1]
            cells.append(f"{median(samples):.1f} ({p99:.1f})")
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    patch_asyncio_timeout()
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 200))
