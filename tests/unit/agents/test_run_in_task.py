"""`run_in_task` never loses a cancellation, even if the task fails at the same moment."""

from __future__ import annotations

import asyncio

import pytest

from agents.errors import run_in_task


class Lost(Exception):
    pass


async def round_that_fails_when_cancelled() -> None:
    async def worker() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            raise Lost

    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(worker())
    except BaseExceptionGroup:
        raise Lost from None


async def test_retry_loop_exits_when_cancelled() -> None:
    rounds = 0

    async def loop() -> None:
        nonlocal rounds
        while rounds < 3:
            rounds += 1
            try:
                await run_in_task(round_that_fails_when_cancelled())
            except Lost:
                continue

    task = asyncio.create_task(loop())
    await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait_for(asyncio.wait({task}), 5)
    assert (task.cancelled(), rounds) == (True, 1)


async def test_results_and_exceptions_propagate() -> None:
    async def answer(value: int) -> int:
        if value < 0:
            raise Lost
        return value

    assert await run_in_task(answer(4)) == 4
    with pytest.raises(Lost):
        await run_in_task(answer(-1))


async def test_cancellation_at_the_moment_of_completion_is_not_lost() -> None:
    async def quick() -> int:
        return 1

    async def waiter() -> None:
        await run_in_task(quick())
        await asyncio.sleep(60)

    task = asyncio.create_task(waiter())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait_for(asyncio.wait({task}), 5)
    assert task.cancelled()
