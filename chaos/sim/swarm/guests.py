"""Operator workloads that run during faults: adding and removing a replica, retiring a node and taking a backup."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from itertools import cycle
from typing import Any, Final, Protocol

from chaos.scenario.backend import Api, NotSent, Unanswered
from chaos.sim.swarm.configs import links_address

ASK_S: Final = 3.0
PAUSE_S: Final = 0.25


class Machines(Protocol):
    """A cluster to which machines can be added."""

    def arrive(self, name: str) -> None:
        """Start a replica on a new machine."""
        ...

    def depart(self, name: str) -> None:
        """Power a machine off permanently."""
        ...


class Guests:
    """Add and remove extra replicas, one membership change at a time."""

    def __init__(self, api: Api, machines: Machines) -> None:
        self._api = api
        self._machines = machines
        self._last: asyncio.Task[None] | None = None

    def come(self, name: str, *, observes: bool = False) -> None:
        """Queue adding `name` to the cluster. With `learner`, it never becomes a voter."""
        self._next(self._join(name, observes))

    def go(self, name: str) -> None:
        """Queue removing `name`. It keeps running until the removal succeeds."""
        self._next(self._leave(name))

    async def settled(self, within_s: float) -> bool:
        """Return whether all queued changes finished within this time."""
        if self._last is not None:
            await asyncio.wait([self._last], timeout=within_s)
        return self._last is None or self._last.done()

    def _next(self, change: Coroutine[Any, Any, None]) -> None:
        before = self._last

        async def after() -> None:
            if before is not None:
                await before
            await change

        self._last = asyncio.get_running_loop().create_task(after())

    async def _join(self, name: str, observes: bool) -> None:
        await self._ask("/v1/members", {"id": name, "address": links_address(name), "learner": observes})
        self._machines.arrive(name)

    async def _leave(self, name: str) -> None:
        await self._ask(f"/v1/members/{name}/remove", {})
        self._machines.depart(name)

    async def _ask(self, path: str, body: dict[str, Any]) -> None:
        """Retry a request on each replica in turn. ``no-such-member`` means that an earlier removal succeeded."""
        for replica in cycle(self._api.replicas):
            try:
                answer = await self._api.ask(replica, path, body=body, timeout_s=ASK_S)
            except (NotSent, Unanswered):
                await asyncio.sleep(PAUSE_S)
                continue
            if answer.status == 200 or answer.document["code"] == "no-such-member":
                return
            await asyncio.sleep(PAUSE_S)
