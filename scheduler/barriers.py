from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from raft.errors import NoQuorum
from scheduler.rounds import Batcher

ROUND_S = 1.5
"""Timeout of one quorum round. All callers in a failed round get its error."""
ROUND_GAP_S = 0.05


class ReadBarriers:
    """Share one ReadIndex quorum round among concurrent linearizable reads.

    A caller only joins a round that starts after its request (Raft dissertation §6.4).

    Args:
        confirm: Runs one round with the given timeout in seconds, and returns the confirmed, locally applied index.
    """

    def __init__(self, confirm: Callable[[float], Awaitable[int]]) -> None:
        self._confirm = confirm
        self._rounds = Batcher(self._round, gap_s=ROUND_GAP_S)

    async def wait(self, *, timeout_s: float) -> int:
        """Return a locally applied index that was confirmed by a round started after this call.

        Raises:
            NoQuorum: No majority confirmed within `timeout_s`.
            SkerryError: The round failed.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._rounds.submit(None)
        except TimeoutError:
            raise NoQuorum(
                f"no majority confirmed the read within {timeout_s:g} s",
                hint="a majority of replicas must run and reach each other; `?stale=true` reads unconfirmed state",
            ) from None

    async def run(self) -> None:
        """Serve waiting callers until cancelled."""
        await self._rounds.run()

    async def _round(self, callers: Sequence[None]) -> Sequence[int]:
        return [await self._confirm(ROUND_S)] * len(callers)
