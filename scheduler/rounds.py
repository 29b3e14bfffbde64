from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from raft.errors import Overloaded, SkerryError

WAITING_MAX = 16_384
ROUNDS_MAX = 32

Q = TypeVar("Q")
A = TypeVar("A")


class Rounds(Generic[Q, A]):
    """Batch concurrent requests into shared round trips.

    A request joins the next round, never a running one, because its response must be determined after it was made. The
    next round starts when one ends, or after `gap_s` if the last one hangs.

    Args:
        execute: Runs one round and returns the responses in request order. Its errors go to every caller.
        gap_s: Delay before the next round starts while one is still running.
        batch_max: Maximum number of requests per round.
    """

    def __init__(
        self, answers: Callable[[Sequence[Q]], Awaitable[Sequence[A]]], *, gap_s: float, together_max: int = WAITING_MAX
    ) -> None:
        self._answers = answers
        self._gap_s = gap_s
        self._together_max = together_max
        self._waiting: list[tuple[Q, asyncio.Future[A]]] = []
        self._group: asyncio.TaskGroup | None = None
        self._under_way = 0
        self._began_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def ask(self, question: Q) -> A:
        """Return the response from a round that starts after this call.

        Raises:
            SkerryError: The round failed, or too many requests are queued.
        """
        if len(self._waiting) >= WAITING_MAX:
            raise Overloaded("too many requests are waiting for a quorum", hint="retry later, or use another replica")
        future: asyncio.Future[A] = asyncio.get_running_loop().create_future()
        self._waiting.append((question, future))
        if self._under_way:
            self._begin_soon()
        else:
            self._begin()
        return await future

    async def run(self) -> None:
        """Run rounds until cancelled."""
        async with asyncio.TaskGroup() as self._group:
            try:
                self._begin()  # serve requests that are already queued
                await asyncio.get_running_loop().create_future()
            finally:
                self._group = None

    def _begin(self) -> None:
        """Start the next round if requests are queued. Requests that arrive before its task first runs still join
        it.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._waiting and self._group is not None and self._under_way < ROUNDS_MAX:
            self._under_way += 1
            self._began_s = asyncio.get_running_loop().time()
            self._group.create_task(self._round())

    def _begin_soon(self) -> None:
        """Schedule the next round in case no running one ends."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(self._began_s + self._gap_s, self._begin)

    async def _round(self) -> None:
        asked, self._waiting = self._waiting[: self._together_max], self._waiting[self._together_max :]
        if self._waiting:
            self._begin_soon()
        asked = [each for each in asked if not each[1].done()]  # drop cancelled requests
        try:
            answers = await self._answers([question for question, _ in asked]) if asked else ()
        except SkerryError as error:
            for _, future in asked:
                if not future.done():
                    future.set_exception(error)
        else:
            for (_, future), answer in zip(asked, answers, strict=True):
                if not future.done():
                    future.set_result(answer)
        finally:
            self._under_way -= 1
            self._begin()
