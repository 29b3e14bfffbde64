"""Producers and consumers of one queue."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.history.jepsen import Op
from chaos.system.connections import Outcome
from chaos.system.generators.base import Ending, Generator
from chaos.system.generators.readable import AGREEMENTS, PAUSE_S_MAX, PAUSE_S_MIN
from chaos.system.pool import (
    DEFECTS_MAX,
    KEY,
    READ_ATTEMPTS,
    ClientPool,
    Process,
    Step,
    for_all,
)
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import CONVERGED, Claim
from chaos.verdict.stalls import now_s

BACKLOG: Final = 20
"""Consumers run at half their rate until this many messages wait. A fault cannot harm an empty queue."""
LATE_MESSAGES_MAX: Final = 10
"""How many messages a consumer takes after the deadline. One late duplicate does not make a queue endless."""


class QueueGenerator(Generator):
    """Enqueue unique values, and dequeue them.

    Attributes:
        undelivered: The acknowledged messages that no consumer has received.
        delivered_s: When a message last arrived for the first time.
        is_violated: A message has arrived twice, although that is forbidden.
    """

    has_ending = True

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self.undelivered: set[int] = set()
        self.delivered_s = -math.inf
        self.is_violated = False
        self._delivered: set[int] = set()
        self._has_emptied = False

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Operations.place`."""
        return [Process(allocation, (function,)) for function in ("enqueue", "dequeue") for allocation in allocations]

    def next_step(self, process: Process, now_s: float) -> Step | None:
        """See `Operations.next_step`."""
        if "enqueue" in process.functions:
            return Step("enqueue", next(self._values))
        return Step("dequeue") if len(self.undelivered) >= BACKLOG or self.pool.rng.getrandbits(1) else None

    def probe(self, process: Process) -> Iterator[Step]:
        """See `Generator.probe`. After the first delivery, producers wait until the queue has been seen empty."""
        if "dequeue" in process.functions:
            yield Step("dequeue")
        elif self._has_emptied or not self._delivered:
            yield Step("enqueue", next(self._values))

    def observe(self, process: Process, step: Step, outcome: Outcome, sent_s: float, now_s: float) -> bool:
        """See `Operations.observe`."""
        if outcome.type != "ok":
            return False
        if step.function == "enqueue":
            self.undelivered |= {step.argument} - self._delivered
        elif outcome.value is None:
            self._has_emptied = bool(self._delivered)
        elif outcome.value not in self._delivered:
            self._delivered.add(outcome.value)
            self.undelivered.discard(outcome.value)
            self.delivered_s = now_s
        elif self._clients.delivery == "exactly-once":
            self.is_violated = True
        return False

    def why_unfit(self) -> str:
        """See `Generator.why_unfit`. With such a client, the drain would accuse a correct queue."""
        if not self._delivered:
            return "no dequeue returned a message"
        if not self._has_emptied:
            return "no dequeue found the queue empty; it must remove its message, and succeed if there is none"
        return ""

    async def finish(self, wait: Wait) -> Ending:
        """See `Generator.finish`."""
        return await _Drain(self, wait).run()


class _Drain:
    """Dequeue until the queue is empty. While a message is missing, wait for its redelivery until the deadline."""

    def __init__(self, queue: QueueGenerator, wait: Wait) -> None:
        self._pool = queue.pool
        self._consumers = queue.pool.performing("dequeue")
        self._queue = queue
        self._wait = wait
        self._empty: set[str] = set()
        """The allocations that have found the queue empty in this round."""
        self._delivering: set[Process] = set()
        """The consumers whose last successful dequeue of this round returned a message."""

    async def run(self) -> Ending:
        """Drain the queue. The history gets one `drain` around the dequeues, which succeeds if they were enough."""
        pool, deadline = self._pool, self._wait.deadline
        drain = Op(next(pool.process_numbers), "invoke", "drain", key=KEY, node=self._consumers[0].allocation)
        pool.record(drain)
        if obstacle := await self._repeat():
            claim = self._wait.claim(CONVERGED, f"after {deadline.elapsed_s:.0f} s, {obstacle.text}", is_met=False)
            ending = Ending(claim, obstacle.text)
        elif self._queue.undelivered and self._queue.is_violated:
            summary = "the queue was empty; after a duplicate, the drain did not wait for the missing messages"
            ending = Ending(Claim(CONVERGED, "liveness", "held", summary), summary)
        elif self._queue.undelivered:
            summary = "the queue was empty at the deadline; for the missing messages, see message-delivery"
            excuse = "the queue was still delivering messages" if self._is_progressing() else deadline.excuse
            ending = Ending(Claim(CONVERGED, "liveness", "held", summary), excuse)
        else:
            summary = f"the queue was empty at {pluralise(len(self._empty), 'member')} after {deadline.elapsed_s:.1f} s"
            ending = Ending(self._wait.claim(CONVERGED, summary, is_met=True))
        pool.record(replace(drain, type="fail" if ending.why_not_final else "ok", value=[], error=ending.why_not_final))
        return ending

    async def _repeat(self) -> Obstacle | None:
        deadline, pause_s, empty_rounds = self._wait.deadline, PAUSE_S_MIN, 0
        while True:
            is_last = deadline.has_passed
            self._empty, self._delivering = set(), set()
            await for_all(self._consumers, self._consume)
            obstacle, missing = self._why_not_empty(), len(self._queue.undelivered)
            empty_rounds = 0 if obstacle or (missing and not self._queue.is_violated) else empty_rounds + 1
            lack = f", but lacks {pluralise(missing, 'message')}" if missing else "; checking that it stays so"
            self._wait.report(obstacle or Obstacle(f"the queue is empty{lack}"))
            if is_last or empty_rounds >= AGREEMENTS or self._pool.is_full:
                return obstacle
            if obstacle and obstacle.excuse and any(one.defects >= DEFECTS_MAX for one in self._consumers):
                return obstacle
            if not empty_rounds:
                await asyncio.sleep(min(pause_s, deadline.remaining_s))
                pause_s = min(1.5 * pause_s, PAUSE_S_MAX)

    async def _consume(self, consumer: Process) -> None:
        failures = late = 0
        while failures < READ_ATTEMPTS and late < LATE_MESSAGES_MAX and not self._pool.is_full:
            outcome = await self._pool.probe_once(consumer, Step("dequeue"), self._wait)
            if outcome.type != "ok":
                failures += 1 if outcome.type == "fail" else READ_ATTEMPTS  # each unknown outcome weakens the check
            elif outcome.value is None:
                self._delivering.discard(consumer)
                self._empty.add(consumer.allocation)
                return
            else:
                self._delivering.add(consumer)
                failures = 0
                late += self._wait.deadline.has_passed

    def _why_not_empty(self) -> Obstacle | None:
        if self._pool.is_full:
            return Obstacle("the queue was not drained", "the history grew too large")
        if self._delivering:
            excuse = "new messages were still arriving; raise system.timeout" if self._is_progressing() else ""
            return Obstacle("the queue is not empty", excuse)
        return self._pool.why_too_few("dequeue", self._empty)

    def _is_progressing(self) -> bool:
        return now_s() - self._queue.delivered_s < self._wait.deadline.elapsed_s / 4
