"""Run a scenario against three real replicas behind the chaos proxy, and check that cancelling it heals the faults."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.backends.live import heal_everything, run_scenario
from chaos.backends.toxiproxy_client import ToxiproxyClient
from chaos.errors import ProxyRefused
from chaos.explain.summary import explain_directory
from chaos.scenario.schema import parse_scenario
from skerry.dev.control import DevCluster
from tests.support.dev_cluster import Cluster

SHORT = """
name = "short"
duration = "7s"
[cluster]
replicas = 3
[load]
rate = "30/s"
jobs = 14
order = "sequential"
replicas = 1
[[at]]
t = "1s"
fault = "partition"
groups = ["minority", "rest+agent:*"]
id = "p"
for = "4s"
[expect]
always = ["election-safety", "no-acknowledged-placement-lost", "link-cut-silent", "commit-by-quorum"]
eventually = { leader = "5s", state-hash-equal = "10s", all-placed = "15s" }
sometimes = ["leader-changed", "write-during-fault", "placed-during-fault", "link-cut"]
budget = { acked_lost = 0 }
"""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[DevCluster]:
    dev = Cluster(tmp_path / "cluster")
    facts = await asyncio.to_thread(dev.start, "--replicas", "3", "--agents", "1")
    try:
        yield DevCluster(facts)
    finally:
        await asyncio.to_thread(dev.run, "dev", "stop")


async def test_a_partitioned_leader_loses_nothing_and_a_cancelled_run_heals(cluster: DevCluster) -> None:
    said: list[str] = []
    result = await run_scenario(parse_scenario(SHORT, "short.toml"), cluster, seed=3, say=said.append)
    assert result.reasons == ()
    assert result.verdict == "pass"
    assert result.metrics["acked"] is not None
    assert result.metrics["acked"] > 30
    assert result.metrics["acked_lost"] == 0
    assert result.metrics["elections"] is not None
    assert result.metrics["elections"] >= 1
    assert {finding.name for finding in result.invariants if finding.ok is False} == set()
    story = "\n".join(sentence.text for sentence in explain_directory(cluster.trace))
    assert "no bytes had crossed" in story
    assert re.search(r"Partial outage: clients of n\d had no write acknowledged for", story)

    running = asyncio.create_task(run_scenario(parse_scenario(SHORT, "short.toml"), cluster))
    client = ToxiproxyClient(cluster.chaos_api, token=cluster.chaos_token)
    async with asyncio.timeout(30):
        while not await client.toxics():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert await client.toxics() == []
    listed = await asyncio.to_thread(Cluster(cluster.trace.parent).json, "job", "ls")
    assert {job["state"] for job in listed["jobs"]} == {"stopped"}
    with pytest.raises(ProxyRefused, match="401"):
        await ToxiproxyClient(cluster.chaos_api).set_enabled("n1~n2", False)

    larger = SHORT.replace("replicas = 3", "replicas = 5\nagents = 1")
    result = await run_scenario(parse_scenario(larger, "larger.toml"), cluster)
    assert result.verdict == "unknown"
    assert "needs 5 replicas and 1 agents" in result.reasons[0]

    await cluster.kill("n1")
    await cluster.pause("n2")
    await client.set_enabled("n1~n2", False)
    assert sorted(await heal_everything(cluster)) == ["n1 started", "n1~n2", "n2 resumed"]
    assert "n1" in await cluster.pids()
    assert await heal_everything(cluster) == []
