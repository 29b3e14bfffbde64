"""Change the members and the leader of a simulated cluster through its API, as an operator would."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from itertools import cycle
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, NoResponse, NotSent
from chaos.simulation.cluster import SimCluster
from chaos.simulation.configs import peer_address

MEMBERSHIP_TIMEOUT_S: Final = 3.0
MEMBERSHIP_RETRY_S: Final = 0.25


class Membership:
    """Add and remove extra replicas, one membership change at a time, and transfer leadership."""

    def __init__(self, api: Api, cluster: SimCluster) -> None:
        self._api = api
        self._cluster = cluster
        self._last: asyncio.Task[None] | None = None

    def add(self, name: str, *, learner: bool = False) -> None:
        """Queue adding `name` to the cluster. With `learner`, it never becomes a voter."""
        self._enqueue(self._join(name, learner))

    def remove(self, name: str) -> None:
        """Queue removing `name`. It keeps running until the removal succeeds."""
        self._enqueue(self._leave(name))

    async def transfer(self, leader: str, to: str = "") -> None:
        """Ask the leader once to transfer its leadership, to any voter by default. The outcome does not matter."""
        body = {"to": to} if to else {}
        with contextlib.suppress(NotSent, NoResponse):
            await self._api.request(
                leader, paths.join(paths.MEMBERS, "transfer"), body=body, timeout_s=MEMBERSHIP_TIMEOUT_S
            )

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
        await self._request(paths.MEMBERS, {"id": name, "address": peer_address(name), "learner": learner})
        self._cluster.add_replica(name)

    async def _leave(self, name: str) -> None:
        await self._request(paths.join(paths.MEMBERS, name, "remove"), {})
        self._cluster.power_off(name)

    async def _request(self, path: str, body: dict[str, Any]) -> None:
        """Retry a request on each replica in turn. ``no-such-member`` means that an earlier removal succeeded."""
        for replica in cycle(self._api.replicas):
            with contextlib.suppress(NotSent, NoResponse):
                response = await self._api.request(replica, path, body=body, timeout_s=MEMBERSHIP_TIMEOUT_S)
                if response.status == 200 or response.error_code == "no-such-member":
                    return
            await asyncio.sleep(MEMBERSHIP_RETRY_S)
