"""Linearizable reads: by lease on the leader, and by read index on followers."""

from __future__ import annotations

import re
from pathlib import Path

from testbed.clusters.replicas import ReplicaCluster


async def lease_reads(cluster: ReplicaCluster, name: str) -> float:
    assert cluster.http is not None
    headers = {"Authorization": f"Bearer {cluster.api_token}"}
    async with cluster.http.get(cluster.url(name) + "/metrics", headers=headers) as response:
        found = re.search(r"^skerry_\w*lease_reads\w* ([\d.]+)$", await response.text(), re.MULTILINE)
        assert found is not None
        return float(found[1])


async def test_every_replica_reads_the_latest_write_and_the_leader_uses_its_lease(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 3, more={"SKERRY_RAFT_READ_LEASE_MS": "3000"}) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        for number, name in enumerate(cluster.names * 2):
            await cluster.submit(f"j{number}", via=name)
            for reader in cluster.names:
                assert f"default/j{number}" in await cluster.jobs(reader)
        assert await lease_reads(cluster, leader) > 0
        follower = next(cluster.followers(leader))
        assert await lease_reads(cluster, follower) == 0
        await cluster.replicas[leader].kill()
        after = await cluster.formed()
        assert after != leader
        await cluster.submit("after", via=after)
        assert "default/after" in await cluster.jobs(after)
