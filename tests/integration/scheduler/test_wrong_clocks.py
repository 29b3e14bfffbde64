"""Real replicas with wrong wall clocks."""

from __future__ import annotations

import time
from pathlib import Path

from testbed.clusters.replicas import ReplicaCluster
from tests.support.clusters.alerts import reported

DAY_S = 86_400
WRONG_CLOCK = """
import os, time
def time_ns(right=time.time_ns, link=os.environ["SKERRY_REPLICA_DATA_DIR"] + ".clock"):
    return right() + int(os.readlink(link)) * 10**9
time.time_ns = time_ns
"""


def set_clocks(cluster: ReplicaCluster, error_s: int, *names: str) -> None:
    for name in names:
        (new := cluster.directory / "new").symlink_to(str(error_s))
        new.replace(cluster.directory / f"{name}.clock")


async def test_one_wrong_clock_is_overruled_and_the_time_follows_when_all_are_corrected(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 3, election_timeout_ms=600) as cluster:
        set_clocks(cluster, 0, *cluster.names)
        for replica in cluster.replicas.values():
            replica.before = WRONG_CLOCK
        await cluster.start()
        leader = await cluster.whole()

        async def days_ahead() -> int:
            name = f"j{time.monotonic_ns()}"
            return round(((await cluster.submit(name, via=leader))["timestamp_us"] / 1e6 - time.time()) / DAY_S)

        async def is_ahead_by(days: int) -> bool:
            return await days_ahead() == days

        set_clocks(cluster, 20 * DAY_S, leader)
        await cluster.until(lambda: reported(cluster, leader, f"the clock of replica {leader} is 1,72"))
        assert await days_ahead() == 0
        set_clocks(cluster, 20 * DAY_S, *cluster.names)
        await cluster.until(lambda: is_ahead_by(20))
        set_clocks(cluster, 0, *cluster.names)

        async def stepped_back() -> bool:
            return "the time in the log steps by -1,72" in cluster.replicas[leader].said()

        await cluster.until(stepped_back)  # without any write by a client
        assert await days_ahead() == 0
