"""A real replica with many sessions moves them to the other replicas before it stops."""

from __future__ import annotations

import asyncio
from pathlib import Path

from benchmarks.submit.cluster import Cluster, allow_connections
from scheduler.sessions.redirect import UNDRAINED_MAX

NODES = 3 * (UNDRAINED_MAX + 100)


async def test_replica_drains_its_sessions_unless_all_replicas_stop(tmp_path: Path) -> None:
    allow_connections(NODES)
    async with Cluster(tmp_path, owners=3, nodes=0, timer_s=1.0, tls=False) as cluster:

        async def busiest_replica() -> str | None:
            sessions = {name: (await cluster.gauges(name))["sessions"] for name in cluster.alive}
            return max(sessions, key=sessions.__getitem__) if sum(sessions.values()) == NODES else None

        await cluster.start_nodes(NODES)
        await cluster.terminate(await cluster.until(busiest_replica, timeout_s=120))
        ends = (await cluster.census()).session_ends
        assert sum(count for reason, count in ends.items() if reason.endswith("draining")) >= 50, ends

        async with asyncio.timeout(30):
            await asyncio.gather(*map(cluster.terminate, cluster.alive))
        assert not any("Traceback" in cluster.log(name) for name in cluster.replicas)
