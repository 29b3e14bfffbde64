"""Read barriers, many callers to one quorum round.

Owns: how long a caller waits, and a round may take.  Must not know: what a round is.

A caller may only share a round that began after it asked (dissertation §6.4), which is how `scheduler.rounds` goes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from raft.errors import NoQuorum
from scheduler.rounds import Rounds

ROUND_S = 1.5
"""How long one round may take; callers of a failed round get its error."""
ROUND_GAP_S = 0.05


class Barriers:
    """Batches barriers.

    Args:
        confirm: does one quorum round within so many seconds and returns the index that is
            confirmed and applied here; raises SkerryError.
    """

    def __init__(self, confirm: Callable[[float], Awaitable[int]]) -> None:
        self._confirm = confirm
        self._rounds = Rounds(self._round, gap_s=ROUND_GAP_S)

    async def wait(self, *, timeout_s: float) -> int:
        """An index confirmed by a round that began after this call, and applied here.

        Raises:
            NoQuorum: nobody confirmed within `timeout_s`.
            SkerryError: as the round failed.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._rounds.ask(None)
        except TimeoutError:
            raise NoQuorum(
                f"no majority confirmed the read within {timeout_s:g} s",
                hint="a majority of replicas must run and reach each other; `?stale=true` reads unconfirmed state",
            ) from None

    async def run(self) -> None:
        """Start rounds for whoever asks, until cancelled."""
        await self._rounds.run()

    async def _round(self, callers: Sequence[None]) -> Sequence[int]:
        return [await self._confirm(ROUND_S)] * len(callers)
