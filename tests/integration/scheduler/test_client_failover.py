"""Client requests in flight when the leader dies take effect exactly once."""

from __future__ import annotations

import asyncio
from pathlib import Path

from scheduler.model.responses.jobs import JobWriteResponse
from skerry.client.client import Client
from testbed.clusters.replicas import ReplicaCluster
from testbed.polling import eventually
from tests.support.fakes.agent import FakeAgent
from tests.support.relay import Relay

JOBS = 240
AT_ONCE = 80


async def test_no_write_is_lost_or_duplicated_when_the_leader_dies(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        old = await cluster.whole(timeout_s=30)
        addresses = [cluster.url(name) for name in (*cluster.followers(old), old)]
        acknowledged: list[JobWriteResponse] = []
        turns = asyncio.Semaphore(AT_ONCE)
        async with Client(addresses, token=cluster.api_token, timeout_s=20) as client:

            async def submit(number: int) -> None:
                async with turns:
                    job = {"name": f"j{number}", "command": ["/bin/true"]}
                    acknowledged.append(await client.jobs.submit(job, request_id=f"r{number}"))

            async def strike() -> None:
                await eventually(lambda: len(acknowledged) >= JOBS // 3, "a third is done", timeout_s=20)
                await cluster.replicas[old].kill()

            await asyncio.gather(strike(), *(submit(number) for number in range(JOBS)))
            jobs = (await client.jobs.list()).jobs
        new = await cluster.formed()
        assert new != old
        assert {(job.job, job.version) for job in jobs} == {(f"default/j{number}", 1) for number in range(JOBS)}
        assert {answer.outcome for answer in acknowledged} == {"created"}, "nothing came twice"


async def test_change_whose_response_was_lost_takes_effect_once(tmp_path: Path) -> None:
    """Another client reverts the committed change before the retry. The retry must not apply it again."""
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.whole(timeout_s=30)
        relays = [Relay(lambda name=name: cluster.api_ports[name]) for name in cluster.names]
        await asyncio.gather(*(relay.start() for relay in relays))
        relayed = [f"http://127.0.0.1:{relay.port}" for relay in relays]
        agent = FakeAgent("a1")
        await agent.connect(cluster.link_ports["n1"], cluster.link_token)
        async with (
            Client(relayed, token=cluster.api_token, timeout_s=90) as client,
            Client([cluster.url(name) for name in cluster.names], token=cluster.api_token) as operator,
        ):
            await asyncio.gather(client.nodes.label("a1", put={"a": "1"}), client.nodes.label("a1", put={"b": "1"}))
            for relay in relays:
                relay.cut(forward=False)
            asked = [
                asyncio.create_task(work)
                for work in (client.nodes.cordon("a1"), client.nodes.label("a1", remove=["a"]))
            ]

            async def committed() -> bool:
                node = await operator.nodes.get("a1")
                return node.state == "cordoned" and "a" not in node.labels

            await cluster.until(committed, timeout_s=60)
            await operator.nodes.cordon("a1", on=False)
            await operator.nodes.label("a1", put={"a": "2"})
            await cluster.replicas[(await operator.cluster.status()).leader].kill()
            assert not [task for task in asked if task.done()], "their answers are lost"
            for relay in relays:
                relay.heal()
            answers = await asyncio.gather(*asked)
            node = await operator.nodes.get("a1")
        assert (node.state, node.labels.get("a")) == ("ready", "2")
        assert answers[0].state == "cordoned", "the first answer, asked for again"
        await asyncio.gather(*(relay.stop() for relay in relays), agent.close())
