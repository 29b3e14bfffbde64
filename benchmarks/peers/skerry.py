"""Skerry's side of both loads, on the cluster of the submission benchmark, with TLS."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from benchmarks.peers.loads import TASK_CPU_MILLI, TASK_MEMORY_MIB, Options
from benchmarks.submit.cluster import Cluster
from benchmarks.submit.load import Events, LoadGenerator

REPLICAS: Final = 3
TIMER_S: Final = 1.0
"""Event loop stalls are not reported here, so their timer should cost nothing."""


class Skerry:
    """Implements `ControlPlane` and `TaskRunner`."""

    def __init__(self, events: Events) -> None:
        self._cluster = events.cluster
        self._load = LoadGenerator(events, "job")

    @property
    def pids(self) -> Sequence[int]:
        """The replicas, which were started first."""
        return self._cluster.pids[:REPLICAS]

    async def place(self) -> None:
        """Submit a job with one allocation, and wait for its placement."""
        job = await self._load.submit(time.monotonic(), {"replicas": 1})
        if not job.acknowledged:
            raise RuntimeError(f"a job was not acknowledged: {dict(self._load.errors)}")
        await job.all_placed.wait()

    async def submit(self, name: str, count: int, command: Sequence[str]) -> None:
        """Submit a batch job for the process driver."""
        memory = {"memory": f"{TASK_MEMORY_MIB}Mi"}
        job = {"name": name, "kind": "batch", "replicas": count, "command": command, "network": "host"}
        job["resources"] = {"requests": {"cpu": f"{TASK_CPU_MILLI}m", **memory}, "limits": memory}
        if not await self._load.post("/v1/jobs", {"job": job, "request_id": name}, time.monotonic()):
            raise RuntimeError(f"{name} was not acknowledged: {dict(self._load.errors)}")

    async def is_complete(self, name: str, count: int) -> bool:
        """Read the job's state."""
        jobs = (await self._cluster.get(self._cluster.replicas[0], f"/v1/jobs?prefix=default/{name}"))["jobs"]
        return any(job["job"] == f"default/{name}" and job["state"] == "complete" for job in jobs)


@asynccontextmanager
async def control_plane(directory: Path, options: Options) -> AsyncIterator[Skerry]:
    """Start three replicas and the simulated nodes."""
    cluster = Cluster(directory, owners=REPLICAS, nodes=options.nodes, realistic=True, tls=True, timer_s=TIMER_S)
    async with cluster:
        await cluster.settle()
        events = Events(cluster)
        async with events.following(await cluster.leader()):
            yield Skerry(events)


@asynccontextmanager
async def task_runner(directory: Path, options: Options) -> AsyncIterator[Skerry]:
    """Start three replicas and one agent."""
    async with Cluster(directory, owners=REPLICAS, nodes=0, tls=True, timer_s=TIMER_S) as cluster:
        await cluster.start_agent(
            "peers",
            cpu=f"{options.slots * TASK_CPU_MILLI}m",
            memory=f"{2 * options.slots * TASK_MEMORY_MIB}Mi",
            pids="1000000",
            stop_workloads_on_exit="true",
        )
        yield Skerry(Events(cluster))
