"""Long waits say what they wait for."""

from __future__ import annotations

import asyncio

from chaos.progress import Detail
from chaos.system import waiting
from chaos.verdict.stalls import Deadline, StallMeter, now_s
from tests.support.virtual_loop import run_virtually


async def test_only_a_long_wait_is_announced(monkeypatch):
    monkeypatch.setattr(waiting, "PROGRESS_S", 0)
    said = asyncio.Queue()
    with waiting.announcing_wait(said.put_nowait, "nothing"):
        pass
    with waiting.announcing_wait(said.put_nowait, "a leader"):
        assert await said.get() == "waiting for a leader"


def test_wait_during_a_pull_counts_up_and_is_repeated_ever_more_rarely():
    said = []

    async def pull() -> None:
        wait = waiting.Wait(Deadline(120, StallMeter()), said.append)
        for _ in range(400):
            polled_s = now_s()
            await asyncio.sleep(1)
            wait.deadline.pause_since(polled_s, is_pulling=True)
            wait.report(waiting.Obstacle("db.0 is pulling"))

    run_virtually(pull())
    limit = "system.timeout is 120 s, and pulls and starts do not count"
    expected = [f"waiting for the system, {waited_s} s so far ({limit}): db.0 is pulling" for waited_s in (10, 60, 360)]
    assert [line for line in said if not isinstance(line, Detail)] == expected
    assert len(said) == 40
