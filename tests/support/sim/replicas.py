"""Three production replicas in the simulator, with a client that calls them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from chaos.backends.protocols import NoResponse, NotSent
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.fuzz.oracles.convergence import check_leader, check_replicas_equal
from chaos.simulation.net.links import CUT
from chaos.simulation.world import World

NAMES = ("n1", "n2", "n3")
DEADLINE_S = 60


class SimReplicas:
    """A simulated cluster, and an external client that sends requests and injects faults."""

    def __init__(self, world: World, cluster: SimCluster, api: SimApi) -> None:
        self.world = world
        self.cluster = cluster
        self.api = api

    async def submit(self, name: str, at: str, *, timeout_s: float = 2.0) -> int:
        """Index of an acknowledged job; 0 when it was not acknowledged."""
        job = {"name": name, "kind": "batch", "replicas": 0, "command": ["/bin/true"]}
        try:
            answer = await self.api.request(
                at, "/v1/jobs", body={"job": job, "request_id": f"r-{name}"}, timeout_s=timeout_s
            )
        except (NotSent, NoResponse):
            return 0
        return answer.document["index"] if answer.status == 200 else 0

    async def until(self, holds: Callable[[], Any]) -> Any:
        for _ in range(DEADLINE_S * 20):
            if found := holds():
                return found
            await asyncio.sleep(0.05)
        raise AssertionError("it never held")

    async def leader(self, among: tuple[str, ...] = NAMES) -> str:
        """Wait until these replicas follow one leader, and return its ID."""
        await self.until(lambda: not check_leader(self.cluster.views(among), len(among)))
        return str(self.cluster.views(among)[0].leader)

    async def alike(self) -> None:
        """Wait until all three replicas have applied the same entries and have equal states."""
        await self.until(
            lambda: len(self.cluster.views(NAMES)) == 3 and not check_replicas_equal(self.cluster.views(NAMES))
        )

    def has_group(self, at: str, job: str) -> bool:
        [view] = self.cluster.views([at])
        return view.state.store.jobs.get(f"default/{job}") is not None

    def cut_off(self, name: str) -> None:
        pairs = [pair for other in NAMES if other != name for pair in ((name, other), (other, name))]
        self.cluster.world.network.impair("cut", pairs, CUT)
