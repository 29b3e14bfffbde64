"""The throttle that batches status reports."""

from __future__ import annotations

import asyncio

from scheduler.sessions.session import Throttle
from tests.support.virtual_loop import run_virtually


async def _story() -> None:
    pace, passed = Throttle(1.0), []

    async def come(at_s: float) -> None:
        await asyncio.sleep(at_s)
        await pace.wait()
        passed.append((at_s, round(asyncio.get_running_loop().time() - began_s, 3)))

    began_s = asyncio.get_running_loop().time()
    gone = asyncio.create_task(come(1.2))
    asyncio.get_running_loop().call_later(1.5, gone.cancel)
    await asyncio.gather(*map(come, (0.0, 0.1, 0.9, 1.1, 2.5, 3.5)))
    assert passed == [
        (0.0, 0.0),
        (0.1, 1.0),
        (0.9, 1.0),
        (1.1, 2.0),
        (2.5, 3.0),
        (3.5, 4.0),
    ], "who gives up holds nobody up, and a pause begins when somebody passed"
    await asyncio.sleep(5.0)
    await come(0.0)
    assert passed[-1] == (0.0, 9.0), "after a quiet time the next passes at once"


def test_first_caller_passes_at_once_and_later_ones_are_batched() -> None:
    run_virtually(_story())
