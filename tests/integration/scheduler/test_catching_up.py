"""A real replica that is slow to load the leader's snapshot keeps answering, and gets neither agents nor shards."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest

from cluster.identity.principal import authorization, node_token
from scheduler.model.agent_protocol import SESSION_PATH
from scheduler.provisional.service import PROBE_INTERVAL_S, QUORUM_TIMEOUT_S
from testbed.clusters.replicas import ProblemResponse, ReplicaCluster

SLOW_LOAD = """
import asyncio, os, threading, time
from scheduler.provisional.service import ProvisionalService
from scheduler.replication.state_machine import RaftStateMachine
def load(self, *snapshot, original=RaftStateMachine.load):
    if threading.current_thread() is not threading.main_thread():  # not its own snapshot, at startup
        open({loading!r}, "w").close()
    while os.path.exists({loading!r}):
        time.sleep(0.02)
    return original(self, *snapshot)
RaftStateMachine.load = load
async def run(self, original=ProvisionalService.run):
    while not os.path.exists({loading!r}):  # a slow start must not look like a lost quorum
        await asyncio.sleep(0.02)
    await original(self)
ProvisionalService.run = run
"""
SETTINGS = {"SKERRY_RAFT_SNAPSHOT_ENTRIES": "20", "SKERRY_RAFT_SNAPSHOT_CATCHUP_ENTRIES": "0"}


@pytest.mark.slow
async def test_replica_answers_but_refuses_agents_while_it_loads_a_snapshot(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, more=SETTINGS) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        name, loading = next(cluster.followers(leader)), tmp_path / "loading"
        await cluster.submit("available", via=leader, replicas=0, consistency="available")
        for number in range(50):  # its own snapshot then has the available job, so it watches the quorum
            await cluster.submit(f"early{number}", via=name, replicas=0)
        await cluster.replicas[name].kill()
        for number in range(150):
            await cluster.submit(f"job{number}", via=leader, replicas=0)
        cluster.replicas[name].before = SLOW_LOAD.format(loading=str(loading))
        await cluster.start(name)

        async def is_loading() -> bool:
            return loading.exists()

        async def owns_shards() -> bool:
            return name in (await cluster.call("GET", "/v1/status", via=leader))["shard_owners"]

        async def owns_none() -> bool:
            return not await owns_shards()

        async def open_session() -> None:
            assert cluster.http is not None
            url = f"http://127.0.0.1:{cluster.link_ports[name]}{SESSION_PATH}"
            await (
                await cluster.http.ws_connect(url, headers=authorization(node_token(cluster.link_token, "a1")))
            ).close()

        await cluster.until(is_loading, 25)
        await cluster.until(owns_none, 30)
        await asyncio.sleep(QUORUM_TIMEOUT_S + 2 * PROBE_INTERVAL_S)
        assert "scheduling available jobs provisionally" not in cluster.replicas[name].said()
        with pytest.raises(ProblemResponse, match="catching up"):
            await cluster.call("GET", "/readyz", via=name)
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await open_session()
        loading.unlink()
        await cluster.until(owns_shards, 60)
        await open_session()
