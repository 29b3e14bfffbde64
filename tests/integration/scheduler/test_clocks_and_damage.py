"""Real replicas with wrong wall clocks, and with damaged logs."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from raft.storage.segments import FRAME_MAGIC, segment_name
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.replicas import ReplicaCluster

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


async def reported(cluster: ReplicaCluster, via: str, text: str) -> bool:
    status = await cluster.call("GET", "/v1/status", via=via)
    return any(text in line for line in (*status["alerts"], *status["warnings"]))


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


async def test_damaged_last_record_is_reported_and_can_be_recovered_from(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        replica, segment = cluster.replicas["n1"], tmp_path / "n1" / segment_name(1)
        await cluster.start()
        await cluster.formed()
        await cluster.submit("kept", via="n1")
        await cluster.submit("last", via="n1")
        await replica.kill()
        data = bytearray(segment.read_bytes())
        start = data.rindex(FRAME_MAGIC)
        data[start + 75] ^= 0x40
        segment.write_bytes(data)
        await replica.start()
        await replica.exited(timeout_s=60)
        assert "the last record" in replica.said()

        options = ("--id", "n1", "--dir", str(tmp_path / "n1"), "--set", "cluster.name=test", "--accept-data-loss")
        recovered = await asyncio.to_thread(CliCluster(tmp_path).run, "recover", *options)
        assert "are lost" in recovered.stderr
        with segment.open("r+b") as file:  # as if power had been lost during a write
            file.seek(100_000)
            file.write(b"torn")
        await replica.start()
        await cluster.formed()
        assert "default/kept" in await cluster.jobs("n1")
        assert await reported(cluster, "n1", "discarded an incomplete log record")
