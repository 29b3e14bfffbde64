"""Operator workloads that run during faults: adding and removing a replica, retiring a node and taking a backup."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from itertools import cycle
from typing import Any, Final, Protocol

from chaos.scenario.backend import Api, NotSent, NoResponse
from chaos.sim.swarm.configs import peer_address

MEMBERSHIP_TIMEOUT_S: Final = 3.0
MEMBERSHIP_RETRY_S: Final = 0.25


class ElasticMachines(Protocol):
    """A cluster to which machines can be added."""

    def add_replica(self, name: str) -> None:
        """Start a replica on a new machine."""
        ...

    def retire(self, name: str) -> None:
        """Power a machine off permanently."""
        ...


class MembershipWorkload:
    """Add and remove extra replicas, one membership change at a time."""

    def __init__(self, api: Api, machines: ElasticMachines) -> None:
        self._api = api
        self._machines = machines
        self._last: asyncio.Task[None] | None = None

    def add(self, name: str, *, learner: bool = False) -> None:
        """Queue adding `name` to the cluster. With `learner`, it never becomes a voter."""
        self._enqueue(self._join(name, learner))

    def remove(self, name: str) -> None:
        """Queue removing `name`. It keeps running until the removal succeeds."""
        self._enqueue(self._leave(name))

    async def settled(self, within_s: float) -> bool:
        """Return whether all queued changes finished within this time."""
        if self._last is not None:
            await asyncio.wait([self._last], timeout=within_s)
        return self._last is None or self._last.done()

    def _enqueue(self, change: Coroutine[Any, Any, None]) -> None:
        before = self._last

        async def after() -> None:
            if before is not None:
                await before
            await change

        self._last = asyncio.get_running_loop().create_task(after())

    async def _join(self, name: str, learner: bool) -> None:
        await self._request("/v1/members", {"id": name, "address": peer_address(name), "learner": learner})
        self._machines.add_replica(name)

    async def _leave(self, name: str) -> None:
        await self._request(f"/v1/members/{name}/remove", {})
        self._machines.retire(name)

    async def _request(self, path: str, body: dict[str, Any]) -> None:
        """Retry a request on each replica in turn. ``no-such-member`` means that an earlier removal succeeded."""
        for replica in cycle(self._api.replicas):
            try:
                response = await self._api.request(replica, path, body=body, timeout_s=MEMBERSHIP_TIMEOUT_S)
            except (NotSent, NoResponse):
                await asyncio.sleep(MEMBERSHIP_RETRY_S)
                continue
            if response.status == 200 or response.document["code"] == "no-such-member":
                return
            await asyncio.sleep(MEMBERSHIP_RETRY_S)
