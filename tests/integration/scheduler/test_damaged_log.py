"""A real replica whose last log record is damaged."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raft.storage.segments import FRAME_MAGIC, segment_name
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.replicas import ReplicaCluster
from tests.support.clusters.alerts import reported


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
