"""`Wakeup`: waking, timeouts and cancellation."""

from __future__ import annotations

import asyncio

import pytest

from cluster.runtime.clock import Wakeup
from tests.support.virtual_loop import run_virtually


def test_set_wakes_the_waiter_immediately():
    async def main() -> tuple[bool, float]:
        bell, loop = Wakeup(), asyncio.get_running_loop()
        loop.call_later(0.5, bell.set)
        return await bell.wait(10), loop.time()

    rung, at_s = run_virtually(main())
    assert rung
    assert at_s == pytest.approx(0.5, abs=0.001)


def test_wait_times_out_without_set():
    async def main() -> tuple[bool, float]:
        return await Wakeup().wait(3), asyncio.get_running_loop().time()

    rung, at_s = run_virtually(main())
    assert not rung
    assert at_s == pytest.approx(3, abs=0.01)


def test_set_without_a_waiter_ends_only_the_next_wait():
    async def main() -> list[bool]:
        bell = Wakeup()
        bell.set()
        bell.set()
        return [await bell.wait(1), await bell.wait(1)]

    assert run_virtually(main()) == [True, False]


def test_cancelled_wait_leaves_the_wakeup_usable():
    async def main() -> bool:
        bell = Wakeup()
        waiting = asyncio.ensure_future(bell.wait(10))
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        bell.set()
        return await bell.wait(1)

    assert run_virtually(main())


def test_wait_without_timeout_lasts_until_set():
    async def main() -> tuple[bool, float]:
        bell, loop = Wakeup(), asyncio.get_running_loop()
        loop.call_later(86_400, bell.set)
        return await bell.wait(), loop.time()

    rung, at_s = run_virtually(main())
    assert rung
    assert at_s == pytest.approx(86_400, abs=0.001)
