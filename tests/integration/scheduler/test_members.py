"""Growing, shrinking and replacing on real processes, under load: no acknowledged write is lost."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from testbed.clusters.replicas import ROOT, ProblemResponse, ReplicaCluster, ReplicaProcess, free_ports
from tests.support.fakes.agent import FakeAgent

PACE_S = 0.1
"""Between two writes: the load is there all the while, and leaves the processor to those who join."""


class JoiningProcess(ReplicaProcess):
    """A replica that is started as an operator does it: `skerry replica --join`."""

    async def start(self) -> None:
        environ = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
        with self.log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "skerry", "replica", cwd=ROOT, env=environ | self.settings, stdout=log, stderr=log
            )


class GrowingCluster(ReplicaCluster):
    """A cluster that starts with n1 alone, and sends requests to its current members."""

    async def join(self, name: str, *, via: str, observer: bool = False) -> None:
        """Start a new machine, and wait until it is a voter or an observer."""
        if name not in self.api_ports:
            self.link_ports[name], self.api_ports[name] = free_ports(2)
        before = (await self.members(via)).get(name, {}).get("store")
        settings = self.settings(name) | {"SKERRY_REPLICA_JOIN": f"127.0.0.1:{self.api_ports[via]}"}
        del settings["SKERRY_REPLICA_PEERS"]
        if observer:
            settings["SKERRY_REPLICA_OBSERVERS"] = name
        roles = ("observer",) if observer else ("voter", "leader")
        self.replicas[name] = JoiningProcess(name, self.directory, settings)
        await self.replicas[name].start()

        async def has_joined() -> bool:
            process = self.replicas[name].process
            if process is not None and process.returncode is not None:
                # Rejected if its predecessor was just seen; restart it as systemd would.
                await self.replicas[name].start()
            member = (await self.members(via)).get(name, {})
            return member.get("role") in roles and member["store"] != before

        await self.until(has_joined, 60.0)
        self.names = sorted({*self.names, name})

    async def members(self, via: str) -> dict[str, dict[str, Any]]:
        answer = await self.call("GET", "/v1/members", via=via)
        return {member["id"]: member for member in answer["members"]}

    async def remove(self, name: str, *, via: str) -> None:
        """Remove a member, and retry until the removal is confirmed."""

        async def gone() -> bool:
            try:
                await self.call("POST", f"/v1/members/{name}/remove", via=via)
            except ProblemResponse as refused:
                if refused.code != "no-such-member" and not refused.problem["retryable"]:
                    raise
                return refused.code == "no-such-member"
            return True

        self.names.remove(name)
        await self.until(gone, 30.0)

    @asynccontextmanager
    async def writes(self) -> AsyncIterator[list[str]]:
        """Submit jobs continuously through the current members. Yield the acknowledged jobs."""
        acknowledged: list[str] = []
        over = False

        async def work() -> None:
            number = 0
            while not over:
                await asyncio.sleep(PACE_S)
                number += 1
                for via in tuple(self.names):
                    try:
                        await self.submit(f"w{number}", via=via)
                    except (ProblemResponse, aiohttp.ClientError, OSError, TimeoutError):
                        continue  # retried on another replica with the same request ID
                    acknowledged.append(f"default/w{number}")
                    break

        task = asyncio.create_task(work())
        try:
            yield acknowledged
        finally:
            over = True
            await task


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[GrowingCluster]:
    async with GrowingCluster(tmp_path, 1, election_timeout_ms=1000) as cluster:
        await cluster.start()
        await cluster.formed(60.0)
        yield cluster


@pytest.mark.slow
async def test_cluster_grows_to_five_and_shrinks_to_a_different_replica_under_load(cluster: GrowingCluster) -> None:
    async with cluster.writes() as acknowledged:
        for name in ("n2", "n3", "n4", "n5"):
            before = len(acknowledged)
            await cluster.join(name, via="n1")
            assert len(acknowledged) > before, "writes went on"
        assert {member["role"] for member in (await cluster.members("n1")).values()} == {"leader", "voter"}
        for name in ("n1", "n2", "n4", "n5"):  # the leader among them
            await cluster.remove(name, via="n3")
            assert await cluster.replicas[name].exited() == 1
            assert "code=removed" in cluster.replicas[name].said()
    assert set(acknowledged) <= set(await cluster.jobs("n3"))
    assert len(acknowledged) > 20
    assert list(await cluster.members("n3")) == ["n3"]
    with pytest.raises(ProblemResponse) as refused:
        await cluster.call("POST", "/v1/members/n3/remove", via="n3")
    assert refused.value.code == "last-voter"


async def test_dead_replica_is_replaced_under_a_new_id_and_under_its_own(cluster: GrowingCluster) -> None:
    for name in ("n2", "n3"):
        await cluster.join(name, via="n1")
    async with cluster.writes() as acknowledged:
        await cluster.replicas["n3"].kill()
        await cluster.join("n4", via="n1")
        await cluster.remove("n3", via="n2")
        await cluster.replicas["n2"].kill()
        shutil.rmtree(cluster.directory / "n2")
        cluster.names.remove("n2")
        cluster.link_ports["n2"], cluster.api_ports["n2"] = free_ports(2)  # another machine takes the name over
        await cluster.join("n2", via="n4")
        members = await cluster.members("n1")
        assert sorted(members) == ["n1", "n2", "n4"]
        assert members["n2"]["address"].endswith(f":{cluster.link_ports['n2']}")
        await cluster.replicas["n1"].kill()
        cluster.names.remove("n1")
        await cluster.formed(60.0)
        before = len(acknowledged)

        async def more() -> bool:
            return len(acknowledged) > before + 3

        await cluster.until(more)
    assert set(acknowledged) <= set(await cluster.jobs("n4"))


@pytest.mark.soak
async def test_a_removed_replica_that_is_started_again_stays_removed(cluster: GrowingCluster) -> None:
    for name in ("n2", "n3"):
        await cluster.join(name, via="n1")
    await cluster.remove("n2", via="n1")
    assert await cluster.replicas["n2"].exited() == 1
    await cluster.replicas["n2"].start()  # as systemd would, with replica.join still set
    assert await cluster.replicas["n2"].exited() == 1
    assert cluster.replicas["n2"].said().count("code=removed") == 2
    assert sorted(await cluster.members("n1")) == ["n1", "n3"]


@pytest.mark.slow
async def test_replica_first_started_without_join_can_still_join(cluster: GrowingCluster) -> None:
    cluster.link_ports["n2"], cluster.api_ports["n2"] = free_ports(2)
    early = JoiningProcess("n2", cluster.directory, cluster.settings("n2"))
    await early.start()

    async def refused() -> bool:
        return "unknown-node" in early.said()

    await cluster.until(refused)
    await early.stop()
    await cluster.join("n2", via="n1")


async def test_observers_serve_clients_and_agents_until_one_is_promoted(tmp_path: Path) -> None:
    async with GrowingCluster(tmp_path, 2, more={"SKERRY_REPLICA_OBSERVERS": "n2"}) as cluster:
        await cluster.start()
        await cluster.formed()
        await cluster.join("n3", via="n2", observer=True)

        async def have_roles(*roles: str) -> bool:
            return tuple(member["role"] for member in (await cluster.members("n1")).values()) == roles

        async def all_own_shards() -> bool:
            return (await cluster.call("GET", "/v1/status", via="n1"))["shard_owners"] == cluster.names

        await cluster.until(all_own_shards)
        assert await have_roles("leader", "observer", "observer")
        agent = FakeAgent("a1")
        await agent.connect(cluster.link_ports["n3"], cluster.link_token)
        await agent.renew(1)
        for number in range(3):
            await cluster.submit(f"job-{number}", via="n2")
            await cluster.call("GET", f"/v1/jobs/default/job-{number}", via="n3")
        await agent.wait(lambda agent: agent.desired)
        await agent.close()
        await cluster.call("POST", "/v1/members/n2/promote", via="n3")
        await cluster.until(lambda: have_roles("leader", "voter", "observer"))
