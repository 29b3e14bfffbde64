"""The last phase of a run on a queue or a custom model. For the models that can be read, see `convergence`."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from msgspec.structs import replace

from chaos.history.jepsen import Op
from chaos.system.convergence import AGREEMENTS, PAUSE_S_MAX, PAUSE_S_MIN
from chaos.system.generated import KEY, GeneratorPool
from chaos.system.generators.base import Step
from chaos.system.generators.custom import CustomGenerator
from chaos.system.generators.queues import QueueGenerator
from chaos.system.pool import DEFECTS_MAX, PROBE_RETRY_S, READ_ATTEMPTS, Process, for_all
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.sentence import join_names, pluralise
from chaos.verdict.claims import CONVERGED, Claim
from chaos.verdict.stalls import now_s

LATE_MESSAGES_MAX: Final = 10
"""How many messages a consumer takes after the deadline. One late duplicate does not make a queue endless."""


class Ending(NamedTuple):
    """The claim `converged`, and why data that the history lacks may still exist, or ""."""

    claim: Claim
    why_not_final: str = ""


async def finish(pool: GeneratorPool, wait: Wait) -> Ending:
    """Run the last phase of a model that has one."""
    if isinstance(pool.generator, QueueGenerator):
        return await _Drain(pool, pool.generator, wait).run()
    assert isinstance(pool.generator, CustomGenerator), "a lock has no last phase"
    for function in pool.generator.final:
        if obstacle := await _run_final(pool, pool.generator.step(function), wait):
            wait.report(obstacle)
            claim = wait.claim(CONVERGED, f"in the final operations, {obstacle.text}", is_met=False)
            excuse = "" if function in pool.serving else "it was not tried before the faults"
            return Ending(claim.excused(excuse), f"the final {function} did not succeed")
    return Ending(wait.claim(CONVERGED, f"the final {join_names(pool.generator.final)} succeeded", is_met=True))


async def _run_final(pool: GeneratorPool, step: Step, wait: Wait) -> Obstacle | None:
    """Try an operation in each allocation, until it has succeeded in as many as before the faults."""
    pending = {process.allocation: process for process in pool.processes}
    succeeded: set[str] = set()

    async def attempt(process: Process) -> None:
        if (await pool.probe_once(process, step, wait)).type == "ok":
            succeeded.add(pending.pop(process.allocation).allocation)

    while True:
        await for_all(list(pending.values()), attempt)
        obstacle = pool.why_too_few(step.function, succeeded)
        is_hopeless = all(process.defects >= DEFECTS_MAX for process in pending.values())
        if obstacle is None or wait.deadline.has_passed or is_hopeless:
            return obstacle
        wait.report(obstacle)
        await asyncio.sleep(PROBE_RETRY_S)


class _Drain:
    """Dequeue until the queue is empty. While a message is missing, wait for its redelivery until the deadline."""

    def __init__(self, pool: GeneratorPool, queue: QueueGenerator, wait: Wait) -> None:
        self._pool = pool
        self._queue = queue
        self._wait = wait
        self._empty: set[str] = set()
        """The allocations that have found the queue empty in this round."""
        self._delivering: set[Process] = set()
        """The consumers whose last successful dequeue of this round returned a message."""

    async def run(self) -> Ending:
        """Drain the queue. The history gets one `drain` around the dequeues, which succeeds if they were enough."""
        pool, deadline = self._pool, self._wait.deadline
        drain = Op(next(pool.process_numbers), "invoke", "drain", key=KEY, node=self._queue.consumers[0].allocation)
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
            await for_all(self._queue.consumers, self._consume)
            obstacle, missing = self._why_not_empty(), len(self._queue.undelivered)
            empty_rounds = 0 if obstacle or (missing and not self._queue.is_violated) else empty_rounds + 1
            lack = f", but lacks {pluralise(missing, 'message')}" if missing else "; checking that it stays so"
            self._wait.report(obstacle or Obstacle(f"the queue is empty{lack}"))
            if is_last or empty_rounds >= AGREEMENTS or self._pool.is_full:
                return obstacle
            if obstacle and obstacle.excuse and any(one.defects >= DEFECTS_MAX for one in self._queue.consumers):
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
