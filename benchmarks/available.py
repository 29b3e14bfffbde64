"""Measure available mode on three real replicas: ``python -m benchmarks.available [JOBS]``.

Two replicas are killed. Eight clients then submit available jobs to the third, without retries. Finally the two are
started again, and the jobs are counted after the merge. The jobs have no allocations, so no agent is needed.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory

from cluster.runtime.compat import patch_asyncio_timeout
from scheduler.model.limits import largest_shares
from testbed.clusters.replicas import ProblemResponse, ReplicaCluster

CLIENTS = 8


async def submit_all(cluster: ReplicaCluster, via: str, numbers: Iterator[int]) -> list[float]:
    """Submit each job once, and return the latencies in milliseconds of those that were accepted provisionally."""
    latencies_ms = []
    for number in numbers:
        began_s = time.perf_counter()
        try:
            response = await cluster.submit(f"job-{number}", via=via, replicas=0, consistency="available")
        except (ProblemResponse, TimeoutError):
            continue
        if response.get("provisional"):
            latencies_ms.append(1000 * (time.perf_counter() - began_s))
    return latencies_ms


async def main(jobs: int) -> None:
    """Print the figures."""
    with TemporaryDirectory(prefix="skerry-available-") as place:
        async with ReplicaCluster(Path(place), 3) as cluster:
            await cluster.start()
            leader = await cluster.whole()
            shares = {name: str(amount) for name, amount in largest_shares().items()}
            await cluster.call("POST", "/v1/namespaces/default", {"put": shares}, via=leader)
            await cluster.whole()
            survivor, other = cluster.followers(leader)
            await asyncio.gather(cluster.replicas[leader].kill(), cluster.replicas[other].kill())
            lost_s = time.perf_counter()
            await cluster.until(lambda: submit_all(cluster, survivor, iter([0])), timeout_s=30)
            print(f"- First provisional response: {time.perf_counter() - lost_s:.1f} s after the quorum was lost")

            numbers = iter(range(1, jobs + 1))
            batches = await asyncio.gather(*(submit_all(cluster, survivor, numbers) for _ in range(CLIENTS)))
            accepted = [submission for batch in batches for submission in batch]
            p99 = quantiles(accepted, n=100, method="inclusive")[-1]
            print(f"- Accepted: {len(accepted)} of {jobs}; median {median(accepted):.1f} ms, p99 {p99:.1f} ms")

            await cluster.start(leader, other)
            await cluster.formed()
            formed_s = time.perf_counter()

            async def merged() -> bool:
                return len(await cluster.jobs(other, stale=True)) > len(accepted)

            await cluster.until(merged, timeout_s=60)
            print(f"- All merged: {time.perf_counter() - formed_s:.1f} s after a leader was seen")


if __name__ == "__main__":
    patch_asyncio_timeout()
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 1000))
