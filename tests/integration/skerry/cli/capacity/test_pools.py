"""``skerry pool`` against three replicas and nodes in two pools."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from skerry.cli import main
from testbed.clusters.replicas import ReplicaCluster
from tests.support.fakes.agent import FakeAgent

JOB = """
name = "etl"
pool = "batch"
command = ["/bin/true"]
replicas = 3
[resources]
requests = { cpu = "500m" }
"""


async def test_pool_is_overcommitted_filled_and_then_reduced(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "job.toml"
    file.write_text(JOB)
    other, node = FakeAgent("a1"), FakeAgent("b1")
    async with ReplicaCluster(tmp_path / "cluster") as cluster:
        await cluster.start()
        await cluster.whole()

        async def skerry(*words: str, code: int = 0) -> str:
            target = ("--address", cluster.url("n2"), "--token", cluster.api_token)
            assert await asyncio.to_thread(main.run, [*words, *target]) == code
            printed = capsys.readouterr()
            return printed.err if code else printed.out

        try:
            await other.connect(cluster.link_ports["n1"], cluster.link_token)
            await skerry("node", "ls")  # a fresh read: from here on n2 knows of a1
            refused = await skerry("run", str(file), "--no-wait", code=1)
            assert "move the job to pool default, which contains a1" in refused
            await node.connect(cluster.link_ports["n3"], cluster.link_token, pool="batch")
            assert "b1    batch" in await skerry("node", "ls")
            await skerry("run", str(file), "--no-wait")
            await node.wait(lambda agent: len(agent.desired) == 2)
            assert "free 500m more cpu on b1" in await skerry("explain", "etl")

            assert await skerry("pool", "set", "batch", "--overcommit-cpu", "1.5") == "pool batch: set\n"
            await node.wait(lambda agent: len(agent.desired) == 3)
            pools = json.loads(await skerry("pool", "ls", "-o", "json"))["pools"]
            assert [(pool["pool"], pool["nodes"], pool["overcommit"]["cpu"]) for pool in pools] == [
                ("batch", 1, "1.5"), ("default", 1, "1"),
            ]  # fmt: skip

            assert await skerry("pool", "rm", "batch") == "pool batch: removed\n"
            assert "overallocated b1" in await skerry("pool", "show", "batch")
            assert "(over)" in await skerry("node", "ls")
            assert "more cpu allocated than offered" in await skerry("node", "show", "b1")
            assert (len(node.desired), len(node.stops), len(other.desired)) == (3, 0, 0)

            refused = await skerry("pool", "set", "batch", "--overcommit-memory", "3", code=1)
            assert "from 1 (no overcommit) to 2" in refused
            assert "is reserved" in await skerry("pool", "set", "all", code=1)
            assert "there is no pool btach" in await skerry("pool", "show", "btach", code=1)
        finally:
            await other.close()
            await node.close()
