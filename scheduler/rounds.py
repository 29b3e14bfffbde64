from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from raft.errors import Overloaded, SkerryError

QUEUED_MAX = 16_384
ROUNDS_MAX = 32

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")


class Batcher(Generic[RequestT, ResponseT]):
    """Batch concurrent requests into shared round trips.

    A request joins the next round, never a running one, because its response must be determined after it was made. The
    next round starts when one ends, or after `gap_s` if the last one hangs.

    Args:
        execute: Runs one round and returns the responses in request order. Its errors go to every caller.
        gap_s: Delay before the next round starts while one is still running.
        batch_max: Maximum number of requests per round.
    """

    def __init__(
        self,
        execute: Callable[[Sequence[RequestT]], Awaitable[Sequence[ResponseT]]],
        *,
        gap_s: float,
        batch_max: int = QUEUED_MAX,
    ) -> None:
        self._execute = execute
        self._gap_s = gap_s
        self._batch_max = batch_max
        self._waiting: list[tuple[RequestT, asyncio.Future[ResponseT]]] = []
        self._group: asyncio.TaskGroup | None = None
        self._running = 0
        self._started_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def submit(self, request: RequestT) -> ResponseT:
        """Return the response from a round that starts after this call.

        Raises:
            SkerryError: The round failed, or too many requests are queued.
        """
        if len(self._waiting) >= QUEUED_MAX:
            raise Overloaded("too many requests are waiting for a quorum", hint="retry later, or use another replica")
        future: asyncio.Future[ResponseT] = asyncio.get_running_loop().create_future()
        self._waiting.append((request, future))
        if self._running:
            self._start_soon()
        else:
            self._start()
        return await future

    async def run(self) -> None:
        """Run rounds until cancelled."""
        async with asyncio.TaskGroup() as self._group:
            try:
                self._start()  # serve requests that are already queued
                await asyncio.get_running_loop().create_future()
            finally:
                self._group = None

    def _start(self) -> None:
        """Start the next round if requests are queued. Requests that arrive before its task first runs still join
        it.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._waiting and self._group is not None and self._running < ROUNDS_MAX:
            self._running += 1
            self._started_s = asyncio.get_running_loop().time()
            self._group.create_task(self._round())

    def _start_soon(self) -> None:
        """Schedule the next round in case no running one ends."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(self._started_s + self._gap_s, self._start)

    async def _round(self) -> None:
        batch, self._waiting = self._waiting[: self._batch_max], self._waiting[self._batch_max :]
        if self._waiting:
            self._start_soon()
        batch = [each for each in batch if not each[1].done()]  # drop cancelled requests
        try:
            responses = await self._execute([request for request, _ in batch]) if batch else ()
        except SkerryError as error:
            for _, future in batch:
                if not future.done():
                    future.set_exception(error)
        else:
            for (_, future), response in zip(batch, responses, strict=True):
                if not future.done():
                    future.set_result(response)
        finally:
            self._running -= 1
            self._start()
