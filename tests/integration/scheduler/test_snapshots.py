"""A real replica catches up from a snapshot after the log was compacted, and restarts from it."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.trace.reader import read_trace
from testbed.clusters.replicas import ReplicaCluster

SMALL = {
    "SKERRY_RAFT_SNAPSHOT_ENTRIES": "20",
    "SKERRY_RAFT_SNAPSHOT_CATCHUP_ENTRIES": "5",
    "SKERRY_RAFT_SNAPSHOT_CHUNK_BYTES": "1024",
    "SKERRY_RAFT_LOG_ENTRIES_MAX": "128",
    "SKERRY_RAFT_SEGMENT_BYTES": "65536",
}


@pytest.mark.slow
async def test_a_replica_that_was_down_while_the_log_was_compacted_comes_back_and_leads(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 3, election_timeout_ms=500, more=SMALL) as cluster:
        await cluster.start()
        await cluster.whole()
        await cluster.submit("first", via="n1")
        await cluster.replicas["n3"].kill()
        for number in range(150):
            await cluster.submit(f"j{number}", via="n1" if number % 2 else "n2")
        await cluster.replicas["n3"].start()
        await cluster.whole()
        await cluster.submit("last", via="n3")
        assert len(await cluster.jobs("n3")) == 152
        for name in cluster.names:
            assert await cluster.replicas[name].stop() == 0
        for name in cluster.names:
            assert [path for path in (tmp_path / name).iterdir() if path.suffix == ".snap"], name
            await cluster.replicas[name].start()
        await cluster.whole()
        await cluster.submit("again", via="n3")
        assert len(await cluster.jobs("n3")) == 153
        for name in cluster.names:
            assert await cluster.replicas[name].stop() == 0
    result = check_trace(read_trace(tmp_path / "trace"))
    assert result.violated == (), result.violated
