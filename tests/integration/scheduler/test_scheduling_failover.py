"""The leader dies during scheduling: every attempt is placed once and no node is overcommitted."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from itertools import count
from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.trace.reader import read_trace
from testbed.clusters.replicas import ReplicaCluster
from tests.support.fakes.agent import FakeAgent

SMALL = {"requests": {"cpu": "10m", "memory": "1Mi", "pids": 1}}


async def keep_session(agent: FakeAgent, cluster: ReplicaCluster) -> None:
    """Dial replica after replica, as an agent does, until cancelled."""
    for attempt in range(10_000):
        name = cluster.names[attempt % len(cluster.names)]
        try:
            await agent.connect(cluster.link_ports[name], cluster.link_token)
        except Exception:  # this replica is down or not ready, so try the next
            await asyncio.sleep(0.1)
            continue
        agent.goodbye = ""
        number = 0
        while not agent.goodbye:
            number += 1
            await agent.beat(number)
            await asyncio.sleep(0.3)


async def test_leader_dies_during_scheduling(tmp_path: Path) -> None:
    agents = [FakeAgent(f"a{i}", cpu=2000) for i in range(3)]
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.whole()
        sessions = [asyncio.create_task(keep_session(agent, cluster)) for agent in agents]
        try:
            for agent in agents:
                await agent.wait(lambda a: a.index > 0)
            for round_number in range(2):
                leader = await cluster.whole()
                via = next(cluster.followers(leader))
                await cluster.submit(f"wide{round_number}", via=via, replicas=200, resources=SMALL)
                await cluster.replicas[leader].kill()
                wanted = 200 * (round_number + 1)

                async def placed(via: str = via, wanted: int = wanted) -> bool:
                    rows = (await cluster.call("GET", "/v1/nodes", via=via))["nodes"]
                    return sum(row["allocations"] for row in rows) == wanted

                assert await cluster.until(placed, 20)
                await cluster.start(leader)
            await cluster.whole()
            rows = (await cluster.call("GET", "/v1/nodes", via="n1"))["nodes"]
            assert all(row["allocated"]["cpu_millicores"] <= 2000 for row in rows)
            for job in ("wide0", "wide1"):
                shown = await cluster.call("GET", f"/v1/jobs/default/{job}", via="n2")
                assert Counter(one["attempt"] for one in shown["allocations"]) == {1: 200}
        finally:
            for task in sessions:
                task.cancel()
            await asyncio.gather(*sessions, return_exceptions=True)
            for agent in agents:
                await agent.close()
        for replica in cluster.replicas.values():
            assert await replica.stop() == 0
    found = check_trace(read_trace(tmp_path / "trace"))
    assert found.ok, [finding for finding in found.invariants if finding.ok is False]
    checked = {finding.name: finding.checked for finding in found.invariants}
    assert checked["one-bind-per-attempt"] >= 400
    assert checked["capacity"] > 0


@pytest.mark.slow
async def test_reservation_outlives_the_leader(tmp_path: Path) -> None:
    agent = FakeAgent("a1", cpu=1000)
    async with ReplicaCluster(tmp_path, more={"SKERRY_CLUSTER_RESERVATION_DELAY_S": "0"}) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        via = next(cluster.followers(leader))
        session = asyncio.create_task(keep_session(agent, cluster))

        async def explains(job: str, text: str) -> bool:
            return text in (await cluster.call("GET", f"/v1/explain/default/{job}", via=via))["reason"]

        try:
            await cluster.submit("first", via=via, kind="batch", resources=SMALL)
            await agent.wait(lambda a: a.desired)
            await cluster.submit("large", via=via, kind="batch", resources={"requests": {"cpu": "1"}})
            await cluster.until(lambda: explains("large", "reserved for it"), 60)
            await cluster.replicas[leader].kill()
            await cluster.start(leader)
            await cluster.whole()
            await cluster.submit("later", via=via, kind="batch", resources=SMALL)
            await cluster.until(lambda: explains("later", "reserved for default/large"), 30)
            assert [allocation for allocation, _ in agent.desired] == ["default/first.0"]
        finally:
            session.cancel()
            await asyncio.gather(session, return_exceptions=True)
            await agent.close()


async def test_new_node_goes_to_the_system_job_and_the_nominated_job_before_the_queue(tmp_path: Path) -> None:
    old, new = FakeAgent("a1"), FakeAgent("a2")
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        via = await cluster.whole()
        sessions = [asyncio.create_task(keep_session(old, cluster))]
        try:
            await cluster.submit("victim", via=via, priority=0, resources={"requests": {"cpu": "600m"}})
            await cluster.submit("shipper", via=via, kind="system", priority=0, resources={"requests": {"cpu": "300m"}})
            await old.wait(lambda agent: len(agent.desired) == 2)
            await cluster.submit("urgent", via=via, priority=10, resources={"requests": {"cpu": "600m"}})
            await old.wait(lambda agent: agent.stops)
            for number in range(6):  # enough to be in every shard
                await cluster.submit(f"minor{number}", via=via, priority=0, resources={"requests": {"cpu": "300m"}})
            sessions.append(asyncio.create_task(keep_session(new, cluster)))
            await new.wait(lambda agent: len(agent.desired) >= 2)
            assert sorted(allocation for allocation, _ in new.desired) == ["default/shipper.1", "default/urgent.0"]
        finally:
            for task in sessions:
                task.cancel()
            await asyncio.gather(*sessions, return_exceptions=True)
            for agent in (old, new):
                await agent.close()


async def test_jobs_are_planned_at_submission_while_a_replica_is_down(tmp_path: Path) -> None:
    agent = FakeAgent("a1", cpu=10_000)
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        await cluster.replicas[next(cluster.followers(leader))].kill()
        session, numbers = asyncio.create_task(keep_session(agent, cluster)), count()

        async def is_planned_at_submission() -> bool:
            await cluster.submit(f"job-{next(numbers)}", via=leader, resources=SMALL)
            assert cluster.http is not None
            headers = {"Authorization": f"Bearer {cluster.api_token}"}
            async with cluster.http.get(cluster.url(leader) + "/metrics", headers=headers) as response:
                return re.search(r'path="planned"} [1-9]', await response.text()) is not None

        try:
            await agent.wait(lambda a: a.index > 0)
            await cluster.until(is_planned_at_submission, 10)
        finally:
            session.cancel()
            await asyncio.gather(session, return_exceptions=True)
            await agent.close()
