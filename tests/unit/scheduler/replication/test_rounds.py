"""Concurrent requests share a round trip."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from cluster.errors import NoQuorum
from scheduler.replication.proposals import Batcher
from tests.support.virtual_loop import run_virtually

GAP_S = 0.5


class Bench:
    """Rounds that end when the test says so."""

    def __init__(self, together_max: int = 100) -> None:
        self.begun: list[tuple[float, list[str]]] = []
        self.ends: list[asyncio.Event] = []
        self.rounds = Batcher(self.answers, gap_s=GAP_S, batch_max=together_max)

    async def answers(self, questions: Sequence[str]) -> Sequence[str]:
        self.begun.append((asyncio.get_running_loop().time(), list(questions)))
        self.ends.append(asyncio.Event())
        await self.ends[-1].wait()
        if "bad" in questions:
            raise NoQuorum("nobody answered")
        return [question.upper() for question in questions]

    def ask(self, *questions: str) -> asyncio.Future[list[str]]:
        return asyncio.gather(*map(self.rounds.submit, questions))


async def _story() -> None:
    bench = Bench(together_max=3)
    early = bench.ask("a")
    await asyncio.sleep(0.1)
    assert not bench.begun, "nothing begins before it runs"
    running = asyncio.create_task(bench.rounds.run())
    await asyncio.sleep(0.1)
    during = bench.ask("b", "c")
    await asyncio.sleep(0.1)
    assert [asked for _, asked in bench.begun] == [["a"]], "a round under way answers nobody who asks now"
    bench.ends[0].set()
    assert await early == ["A"]
    await asyncio.sleep(0)
    assert [asked for _, asked in bench.begun] == [["a"], ["b", "c"]]

    began_s = bench.begun[1][0]
    rest = bench.ask("d", "bad", "e", "f")
    await asyncio.sleep(3 * GAP_S)
    assert bench.begun[2:] == [
        (pytest.approx(began_s + GAP_S), ["d", "bad", "e"]),
        (pytest.approx(began_s + 2 * GAP_S), ["f"]),
    ], "one that hangs holds up the next for a while only, and what is too much goes in the one after"
    bench.ends[2].set()
    with pytest.raises(NoQuorum):
        await rest
    bench.ends[1].set()
    assert await during == ["B", "C"]
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


def test_request_joins_the_next_round_and_a_hung_round_delays_it_only_briefly() -> None:
    run_virtually(_story())
