"""Writes in flight on API streams are applied exactly once when the leader's machine fails."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count
from typing import Any

import msgspec
import pytest

from chaos.sim.net.links import CUT
from chaos.sim.world import World
from skerry.base.errors import OutcomeUnknown
from skerry.client.stream import StreamPool
from skerry.errors import Unreachable
from tests.support.budget import seeds
from tests.support.sim.cluster import REPLICAS, SimCluster, quiet

JOBS, AT_ONCE = 120, 12


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


class Submitter:
    """Submits jobs over streams, at the leader first, and asks again elsewhere under the same request id."""

    def __init__(self, leader: str) -> None:
        self._order = sorted(REPLICAS, key=lambda name: name != leader)
        self._turns = asyncio.Semaphore(AT_ONCE)
        self.acknowledged: dict[str, dict[str, Any]] = {}
        self.asked_again = 0

    async def run(self, machine: Any) -> None:
        async with machine.network.client() as client:
            streams = StreamPool(client, "t")
            await asyncio.gather(*(self._in_turn(streams, f"j{number}") for number in range(JOBS)))
            await streams.close()

    async def _in_turn(self, streams: StreamPool, name: str) -> None:
        async with self._turns:
            await self._submit(streams, name)

    async def _submit(self, streams: StreamPool, name: str) -> None:
        job = {"name": name, "kind": "batch", "replicas": 0, "command": ["/bin/true"]}
        body = msgspec.json.encode({"job": job, "request_id": f"r-{name}"})
        for attempt in count():
            try:
                async with asyncio.timeout(2):
                    stream = await streams.get(f"{self._order[attempt % 3]}:7200")
                    assert stream is not None, "every replica serves streams"
                    answered = await stream.call("POST", "/v1/jobs", body)
            except (Unreachable, OutcomeUnknown, TimeoutError):
                answered = None
            if answered is not None and answered.status == 200:
                self.acknowledged[name] = msgspec.json.decode(answered.body)
                return
            self.asked_again += 1
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("seed", seeds(3))
def test_each_write_is_applied_once_despite_leader_loss(seed: int) -> None:
    with World(seed, loss=0.01) as world:
        cluster = SimCluster(world, 0)
        leader = cluster.until(lambda: cluster.call("GET", "/v1/status")["leader"])
        submitter = Submitter(leader)
        world.host("client").spawn("submitter", submitter.run)
        while len(submitter.acknowledged) < JOBS // 3:
            world.run_for(0.001)
        world.network.impair("mute", [(leader, "client")], CUT)  # it commits, and its answers are lost
        world.run_for(0.05)
        world.hosts[leader].power_off()
        world.network.heal_all()
        cluster.until(lambda: len(submitter.acknowledged) == JOBS)
        jobs = cluster.call("GET", "/v1/jobs")["jobs"]
        assert {(job["job"], job["version"]) for job in jobs} == {(f"default/j{each}", 1) for each in range(JOBS)}
        assert {answer["outcome"] for answer in submitter.acknowledged.values()} == {"created"}, "nothing came twice"
        assert submitter.asked_again, "some were in flight when the leader went"
