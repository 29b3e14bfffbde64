"""Agree with the other nodes on the digest that a tag stands for in a revision."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from agents.errors import SessionLost
from agents.prestart.hooks import Launch
from agents.prestart.secrets import REQUESTS_MAX, RETRY_INITIAL_S, RETRY_MAX_S, Fetch
from agents.slots import SharedSlots
from scheduler.model.agent_protocol import DigestRequest, Key


class PinningHook:
    """Set `Launch.pin_image`, which the image hook calls. `fetch` asks a replica. Implements `Hook`."""

    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self._slots = SharedSlots(REQUESTS_MAX)

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        # Not the launch itself: the cycle would keep its secrets in memory until the next garbage collection.
        key = launch.assignment.allocation, launch.assignment.epoch
        launch.pin_image = partial(self._pin, key, launch.progress)

    async def collect(self, live: frozenset[Key]) -> None:
        """Do nothing: the hook has no state."""

    async def _pin(self, key: Key, progress: Callable[[str], None], image: str, digest: str) -> str:
        """Retry until a replica answers, or until the attempt is ordered to stop."""
        delay_s = RETRY_INITIAL_S
        while True:
            try:
                async with self._slots.hold(key[0]):
                    reply = await self._fetch(DigestRequest(*key, image, digest))
            except SessionLost as error:
                problem = error.message
            else:
                if reply.digest:
                    return reply.digest
                problem = reply.error
            progress(f"cannot pin the digest of {image}: {problem}")
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, RETRY_MAX_S)
