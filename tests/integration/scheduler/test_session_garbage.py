"""Sessions, links and terms leave no reference cycle, because the collector would not see a frozen one."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from testbed.clusters.replicas import ReplicaCluster
from tests.support.fakes.agent import FakeAgent

SESSIONS = 12
KEEP_GARBAGE = """
import gc, signal
def report(*_):
    gc.unfreeze()
    gc.collect()
    print("garbage", [type(instance).__name__ for instance in gc.garbage], "end", flush=True)
    gc.set_debug(gc.DEBUG_SAVEALL)
signal.signal(signal.SIGUSR1, report)
"""


async def logged(cluster: ReplicaCluster, name: str, pattern: str, count: int) -> list[str]:
    async def probe() -> list[str]:
        found = re.findall(pattern, cluster.replicas[name].said())
        return found if len(found) >= count else []

    return list(await cluster.until(probe, 30))


async def garbage_of(cluster: ReplicaCluster, name: str) -> str:
    """Return the types of the objects that only cycles have kept alive in a replica, since the first call."""
    replica, report = cluster.replicas[name], "garbage .* end"
    count = len(re.findall(report, replica.said()))
    assert replica.process is not None
    replica.process.send_signal(signal.SIGUSR1)
    return (await logged(cluster, name, report, count + 1))[-1]


async def test_ended_sessions_are_freed_by_reference_counting(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        cluster.replicas["n1"].before = KEEP_GARBAGE
        await cluster.start()
        await cluster.formed()
        await garbage_of(cluster, "n1")
        for number in range(SESSIONS):
            agent = FakeAgent(f"a{number}")
            await agent.connect(cluster.link_ports["n1"], cluster.link_token)
            await agent.renew(1)
            if number % 3 == 1:
                await agent.send_raw(b"malformed")
                await agent.wait(lambda it: it.goodbye)
            elif number % 3 == 2:
                agent.abort()
            await agent.close()
        await logged(cluster, "n1", "a session ended", SESSIONS)
        garbage = await garbage_of(cluster, "n1")
        assert "AgentSession" not in garbage
        assert "WebSocketResponse" not in garbage


@pytest.mark.slow
async def test_lost_links_and_leadership_are_freed_by_reference_counting(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, election_timeout_ms=500) as cluster:
        for replica in cluster.replicas.values():
            replica.before = KEEP_GARBAGE
        await cluster.start()
        leader = await cluster.whole()
        await garbage_of(cluster, leader)
        followers = list(cluster.followers(leader))
        for name in followers:
            await cluster.replicas[name].kill()

        async def has_stepped_down() -> bool:
            return bool((await cluster.call("GET", "/v1/status", via=leader))["leader"] != leader)

        await cluster.until(has_stepped_down, 30)
        await cluster.start(*followers)
        await cluster.whole()
        garbage = await garbage_of(cluster, leader)
        assert not re.findall("LinkSession|ClientWebSocketResponse|LeaseTable", garbage)
