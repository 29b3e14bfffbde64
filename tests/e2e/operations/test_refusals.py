"""The command line passes on a refusal that a real cluster takes seconds to reach."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skerry.dev.control import DevCluster
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until


@pytest.mark.slow
def test_removal_that_would_cost_the_quorum_is_refused(tmp_path: Path) -> None:
    cluster = CliCluster(tmp_path / "cluster")
    # Eight of these election timeouts are more than a replica waits for a membership change.
    dev = DevCluster(cluster.start("--agents", "0", "--no-ui", "--no-gateway", "--set", "raft.election_timeout_ms=800"))

    def silence_ms(name: str) -> int:
        return next(row.get("heard_ms") or 0 for row in cluster.json("member", "ls")["members"] if row["id"] == name)

    try:
        dead, alive = sorted(dev.apis.keys() - {cluster.json("status")["leader"]})
        asyncio.run(dev.kill(dead))
        until(lambda: silence_ms(dead) > 2000)
        error = cluster.json("member", "remove", alive, code=1)["error"]
        assert error["code"] == "quorum-at-risk"
        assert f"{dead} does not answer" in error["message"]
    finally:
        cluster.run("dev", "stop")
