"""A real replica with many sessions moves them to the other replicas before it stops."""

from __future__ import annotations

import asyncio
import os
import signal
from functools import partial
from pathlib import Path

import pytest

from benchmarks.submit.cluster import Cluster, allow_connections
from cluster.runtime.clock import SystemClock
from scheduler.sessions.redirect import UNDRAINED_MAX

NODES = 3 * (UNDRAINED_MAX + 100)


async def busiest_replica(cluster: Cluster, nodes: int) -> str | None:
    sessions = {name: (await cluster.gauges(name))["sessions"] for name in cluster.alive}
    return max(sessions, key=sessions.__getitem__) if sum(sessions.values()) == nodes else None


@pytest.mark.slow
async def test_replica_drains_its_sessions_unless_all_replicas_stop(tmp_path: Path) -> None:
    allow_connections(NODES)
    async with Cluster(tmp_path, owners=3, nodes=0, timer_s=1.0, tls=False) as cluster:
        await cluster.start_nodes(NODES)
        await cluster.terminate(await cluster.until(partial(busiest_replica, cluster, NODES), timeout_s=120))
        ends = (await cluster.census()).session_ends
        assert sum(count for reason, count in ends.items() if reason.endswith("draining")) >= 50, ends

        async with asyncio.timeout(30):
            await asyncio.gather(*map(cluster.terminate, cluster.alive))
        assert not any("Traceback" in cluster.log(name) for name in cluster.replicas)


@pytest.mark.slow
async def test_second_crash_sends_the_agents_to_the_replica_that_the_first_one_emptied(tmp_path: Path) -> None:
    allow_connections(NODES)
    async with Cluster(tmp_path, owners=3, nodes=0, timer_s=1.0, tls=False) as cluster:
        await cluster.start_nodes(NODES)
        busiest = partial(busiest_replica, cluster, NODES)
        first = await cluster.until(busiest, timeout_s=120)
        await cluster.kill(first)
        second = await cluster.until(busiest, timeout_s=120)
        moved_ns = SystemClock().now_ns()

        async def all_renewed() -> bool | None:
            return (await cluster.census(moved_ns)).renewed == NODES or None

        async def has_sessions() -> bool | None:
            return (await cluster.gauges(first))["sessions"] > 0 or None

        await cluster.until(all_renewed, timeout_s=120)
        await cluster.start_replica(first)
        await cluster.until(has_sessions, timeout_s=120)
        (third,) = set(cluster.alive) - {first, second}
        await cluster.kill(second)
        await cluster.until(busiest, timeout_s=120)
        assert (await cluster.gauges(third))["sessions"] < 0.65 * NODES, "a random choice gives it three quarters"


@pytest.mark.slow
async def test_second_signal_skips_the_drain_and_the_restarted_replica_gets_sessions_back(tmp_path: Path) -> None:
    share = 2 * UNDRAINED_MAX
    allow_connections(3 * share)
    async with Cluster(tmp_path, owners=3, nodes=0, timer_s=1.0, tls=False) as cluster:
        await cluster.start_nodes(3 * share)
        busiest = partial(busiest_replica, cluster, 3 * share)
        name = await cluster.until(busiest, timeout_s=120)

        async def is_draining() -> bool | None:
            return "draining sessions" in cluster.log(name) or None

        async def has_sessions() -> bool | None:
            return (await cluster.gauges(name))["sessions"] >= share / 2 or None

        os.kill(cluster.pid(name), signal.SIGTERM)
        await cluster.until(is_draining, timeout_s=30)
        await cluster.terminate(name)
        assert "the drain ended" not in cluster.log(name)

        await cluster.until(busiest, timeout_s=120)
        await cluster.start_replica(name)
        await cluster.until(has_sessions, timeout_s=120)
