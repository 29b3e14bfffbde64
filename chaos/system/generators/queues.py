"""Producers and consumers of several queues, one for each key."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import ClassVar, Final

from msgspec.structs import replace

from chaos.history.jepsen import Op
from chaos.system.connections import Outcome
from chaos.system.generators.base import KEY_BASELINE_S_MAX, KEYS, Ending, Generator, KeyProbe
from chaos.system.generators.readable import AGREEMENTS, PAUSE_S_MAX, PAUSE_S_MIN
from chaos.system.pool import (
    DEFECTS_MAX,
    KEY,
    PROBE_RETRY_S,
    READ_ATTEMPTS,
    ClientPool,
    Process,
    Step,
    excuse_of,
    for_all,
)
from chaos.system.schema import REDELIVERY_S
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.members import member_name
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import CONVERGED, Claim
from chaos.verdict.stalls import now_s

BACKLOG: Final = 20
"""Consumers run at half their rate until this many messages wait. A fault cannot harm an empty queue."""
LATE_MESSAGES_MAX: Final = 10
"""How many messages a consumer takes after the deadline. One late duplicate does not make a queue endless."""
REDELIVERIES_MAX: Final = 3
"""How many redelivery times the drain waits if its own acks keep failing."""


class QueueGenerator(Generator):
    """Enqueue unique values, and dequeue them. If the client has an `ack`, one follows each delivery.

    Attributes:
        keys: The queues in use.
        unconsumed: The key of each message that a queue must still have.
        consumed_s: When a message was last consumed for the first time.
        expected: The consumers that consumed a message before the faults.
        members_needed: How many members must consume messages after the faults.
        receivers: The consumers that have consumed a message since the recovery began.
        receipts: By key and allocation, when messages were consumed. The recovery starts it afresh.
        sharing: How many members must consume messages of each key after the faults.
        served: The allocations at which a dequeue of each key succeeded before the load.
        may_hide_messages: A message may have gone to a consumer whose `ack` never arrived.
        hidden_s: When that last happened to a consumer that works.
        is_violated: A message was consumed twice, although that is forbidden.
    """

    has_ending = True
    uses_keys = True
    uses_standbys = True
    fed_by: ClassVar[Mapping[str, str]] = {"dequeue": "enqueue", "ack": "enqueue"}

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._has_ack = "ack" in self.probed
        self.probed = ("enqueue", "dequeue")  # an ack needs a message, so `_Recovery` tests it
        self.keys = [KEY]
        self.unconsumed: dict[int, str] = {}
        self.consumed_s = -math.inf
        self.expected: list[Process] = []
        self.members_needed = 1
        self.receivers: set[Process] = set()
        self.served: defaultdict[str, set[str]] = defaultdict(set)
        self.receipts: defaultdict[str, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self.sharing: dict[str, int] = {}
        self.may_hide_messages = False
        self.hidden_s = -math.inf
        self.is_violated = False
        self._first_receipt_s: dict[Process, float] = {}
        self._key_of: dict[int, str] = {}
        self._consumed: set[int] = set()
        self._in_doubt: set[int] = set()
        """The messages that have an ack with an unknown outcome."""
        self._delivering_keys: set[str] = set()
        self._crossed_s = math.inf
        """When a dequeue first returned a message of another key."""
        self._has_emptied = False
        self._turns = Counter[Process]()

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Operations.place`."""
        return [Process(allocation, (function,)) for function in ("enqueue", "dequeue") for allocation in allocations]

    def next_step(self, process: Process, now_s: float) -> Step | None:
        """See `Operations.next_step`."""
        if "enqueue" in process.functions:
            return self._enqueue(self._next_key(process))
        return self._dequeue() if len(self.unconsumed) >= BACKLOG or self.pool.rng.getrandbits(1) else None

    def probe(self, process: Process) -> Iterator[Step]:
        """See `Generator.probe`. After the first delivery, producers wait until the queue has been seen empty."""
        if "dequeue" in process.functions:
            yield self._dequeue()
        elif self._has_emptied or not self._consumed:
            yield self._enqueue(self._next_key(process))

    def _next_key(self, producer: Process) -> str:
        """Let each producer use the keys in turn. Random keys could miss a shard during a short fault."""
        self._turns[producer] += 1
        return self.keys[self._turns[producer] % len(self.keys)]

    def _enqueue(self, key: str) -> Step:
        message = next(self._values)
        self._key_of[message] = key
        return Step("enqueue", message, key)

    def _dequeue(self) -> Step:
        waiting = set(self.unconsumed.values())
        return Step("dequeue", key=self.pool.rng.choice([key for key in self.keys if key in waiting] or self.keys))

    async def follow_up(self, process: Process, step: Step, outcome: Outcome, timeout_s: float) -> None:
        """Acknowledge a delivery."""
        if self._has_ack and step.function == "dequeue" and outcome.value is not None:
            await self.pool.perform(process, Step("ack", outcome.value, step.key), timeout_s)
        elif (step.function, outcome.type) == ("ack", "fail"):
            # Some brokers redeliver only when the connection closes. In others, the next ack would cover this one.
            await self.pool.disconnect(process)

    def is_read_only(self, op: Op) -> bool | None:
        """See `Operations.is_read_only`. Like a dequeue, an ack succeeds on a queue that accepts no messages."""
        return True if op.f == "ack" else None

    def observe(self, process: Process, step: Step, outcome: Outcome, sent_s: float, now_s: float) -> bool:
        """See `Operations.observe`."""
        match step.function, outcome.type:
            case "enqueue", "ok":
                self._expect(step.argument, step.key)
            case "dequeue", "ok":
                self._note_dequeue(process, step.key, outcome.value)
            case "ack", "ok":
                self._note_consumed(process, step.key, step.argument)
            case "ack", "info":
                self._in_doubt.add(step.argument)
                self.unconsumed.pop(step.argument, None)
            case ("ack", "fail") | ("dequeue", "info"):
                self.may_hide_messages = self._has_ack
                if self._has_ack and (step.function == "ack" or process in self.receivers):
                    self.hidden_s = now_s
        return False

    def _expect(self, message: int, key: str) -> None:
        if message not in self._consumed and message not in self._in_doubt:
            self.unconsumed[message] = key

    def _note_dequeue(self, consumer: Process, key: str, message: int | None) -> None:
        if not self.pool.has_begun:
            self.served[key].add(consumer.allocation)
        if message is None:
            self._has_emptied = bool(self._consumed)
            return
        self._delivering_keys.add(key)
        if self._key_of.get(message, key) != key:
            self._crossed_s = min(self._crossed_s, now_s())
        if self._has_ack:
            self._expect(message, key)
        else:
            self._note_consumed(consumer, key, message)

    def _note_consumed(self, consumer: Process, key: str, message: int) -> None:
        self.receipts[key][consumer.allocation].append(now_s())
        self._first_receipt_s.setdefault(consumer, now_s())
        self.receivers.add(consumer)
        if message not in self._consumed:
            self._consumed.add(message)
            self.unconsumed.pop(message, None)
            self.consumed_s = now_s()
        elif self._clients.delivery == "exactly-once":
            self.is_violated = True

    def why_unfit(self) -> str:
        """See `Generator.why_unfit`. With such a client, the drain would accuse a correct queue."""
        if not self._delivering_keys:
            return "no dequeue returned a message"
        if not self._consumed and (obstacle := self.pool.why_too_few("ack", set())):
            return obstacle.text
        if not self._has_emptied:
            remover = "an ack" if self._has_ack else "it"
            return f"no dequeue found the queue empty; it must succeed then, and {remover} must remove its message"
        return ""

    async def warm_up(self, wait: Wait) -> bool:
        """Warm up on one key, and then add the further keys on which the client works."""
        began_s = now_s()
        if not await super().warm_up(wait):
            return False
        # Dequeues come first. A client that ignores the key gives itself away by returning this message, and one that
        # subscribes to each key on demand has done so before the key gets a message.
        await self.produce(KEY, wait)
        for key in (f"k{number}" for number in range(1, self._clients.keys or KEYS)):
            wait.deadline.pause_since(began_s)  # each key gets the whole time limit
            began_s = now_s()
            await self._poll(key, wait)
            if self._crossed_s < math.inf:
                break
            if self.served[key] and await self.produce(key, wait):
                self.keys.append(key)
            else:
                self.why_few_keys = f"the clients left out the keys on which they did not work, such as {key}"
                self.pool.discard_samples(began_s)
        while self._crossed_s == math.inf and (silent := sorted(set(self.keys) - self._delivering_keys)):
            key = silent[0]
            advice = "if that lasts because there is only one queue, set clients.keys = 1"
            wait.report(Obstacle(f"no dequeue of the key {key} has returned a message yet; {advice}"))
            await self._poll(key, wait)
            if key in self._delivering_keys:
                wait.deadline.pause_since(began_s)
                began_s = now_s()
            else:
                await self._poll(KEY, wait)
                await self.produce(key, wait)
                await asyncio.sleep(PROBE_RETRY_S)
        if self._crossed_s < math.inf:
            self._doubt_undelivered()
            self._merge_keys()
        return True

    async def measure_keys(self) -> None:
        """Find out which members share each key. In a short load, chance decides which consumer gets which key."""
        if len(self.keys) == 1:
            return
        began_s = now_s()
        until_s = began_s + KEY_BASELINE_S_MAX
        # The first key is offered twice, because only receipts that overlap in time rule out a rebalancing.
        if await self._offer_to_each_member(KEY, until_s) > 1:
            for key in self.keys:
                await self._offer_to_each_member(key, until_s)
        self.pool.discard_samples(began_s)

    async def _offer_to_each_member(self, key: str, until_s: float) -> int:
        """Let each member poll until it has a message of this key. Return how many got one."""
        consumers = [one for one in self.pool.performing("dequeue") if one.allocation in self.served[key]]
        receivers: set[str] = set()

        async def poll(consumer: Process) -> None:
            if (await self.pool.probe_once(consumer, Step("dequeue", key=key), None)).value is not None:
                receivers.add(consumer.allocation)

        for _ in range(2 * len(consumers)):  # a broker may deal out messages in turn, even to idle consumers
            waiting = [consumer for consumer in consumers if consumer.allocation not in receivers]
            if not waiting or now_s() >= until_s:
                break
            await self.produce(key, None)
            await for_all(waiting, poll)
        return len(receivers)

    def _doubt_undelivered(self) -> None:
        """Stop expecting the further keys' messages. If only the consumers ignore the key, they never see those."""
        history = self.pool.history
        delivered = {op.value for op in history if (op.f, op.type) == ("dequeue", "ok")}
        for index, op in enumerate(history):
            if (op.f, op.type) == ("enqueue", "ok") and op.key != KEY and op.value not in delivered:
                error = f"sent with the key {op.key}, which the consumers may not read"
                # A process ends with its `info`. These enqueues ran one at a time, so the invocation is just before.
                process = next(self.pool.process_numbers)
                history[index - 1] = replace(history[index - 1], process=process)
                history[index] = replace(op, process=process, type="info", error=error)
                self.unconsumed.pop(op.value, None)

    async def _poll(self, key: str, wait: Wait) -> None:
        """Dequeue once in each consumer, except at standbys."""

        async def poll(consumer: Process) -> None:
            for _ in range(READ_ATTEMPTS):
                if (await self.pool.probe_once(consumer, Step("dequeue", key=key), wait)).type != "fail":
                    return

        serving = self.pool.working["dequeue"]
        await for_all([process for process in self.pool.performing("dequeue") if process.allocation in serving], poll)

    async def produce(self, key: str, wait: Wait | None) -> bool:
        """Enqueue a message outside the load, and return whether any producer succeeded."""
        producers = self.pool.performing("enqueue")
        self.pool.rng.shuffle(producers)  # a member may deliver only what it has accepted itself
        producers.sort(key=lambda producer: producer.allocation not in self.pool.working["enqueue"])
        for producer in itertools.islice(itertools.cycle(producers), max(READ_ATTEMPTS, len(producers))):
            if (await self.pool.probe_once(producer, self._enqueue(key), wait)).type == "ok":
                return True
        return False

    def _merge_keys(self) -> None:
        """Go on with one key, because the client ignores it. All operations so far were on that one queue too."""
        self.keys = [KEY]
        self.why_few_keys = "the clients used one key, because they ignore it"
        self.pool.history = [replace(op, key=KEY) for op in self.pool.history]

    def count_serving(self, first_fault_s: float) -> None:
        """See `Generator.count_serving`."""
        if self._crossed_s < first_fault_s:  # slow deliveries can hide that from the warm-up
            self._merge_keys()
        super().count_serving(first_fault_s)
        self.expected = [
            consumer
            for consumer in self.pool.performing("dequeue")
            if self._first_receipt_s.get(consumer, math.inf) < first_fault_s
        ]
        members = min(_count_members(self.expected), self.pool.serving["dequeue"])
        self.members_needed = max(1, members - self._clients.standbys)
        if self._has_ack:
            self.pool.serving["ack"] = self.members_needed
        if len(self.keys) > 1:
            self._count_sharing(first_fault_s)

    def _count_sharing(self, first_fault_s: float) -> None:
        """Set `sharing`. A rebalancing also gives a key a second consumer, so some must have overlapped in time."""
        current = {consumer.allocation for consumer in self.expected}
        periods: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
        for key, member in itertools.product(self.keys, current):
            if before := [at_s for at_s in self.receipts[key][member] if at_s < first_fault_s]:
                periods[key].append((before[0], before[-1]))
        at_once = max(map(_most_overlapping, periods.values()), default=0)
        for key, of_key in periods.items():
            self.sharing[key] = min(self.members_needed, min(at_once, len(of_key)) - self._clients.standbys)

    async def recover(self, wait: Wait) -> bool:
        """Also wait until each key accepts messages, and the consumers receive messages again."""
        self.receivers.clear()
        self.receipts.clear()
        return await super().recover(wait) and await _Recovery(self, wait).run()

    async def sample(self, process: Process, wanted: Sequence[str], wait: Wait) -> list[str]:
        """See `Generator.sample`. A consumer that has shown enough leaves the messages to the others."""
        functions = ("enqueue",) if "enqueue" in process.functions else ("dequeue", "ack")
        return [] if set(wanted).isdisjoint(functions) else await super().sample(process, wanted, wait)

    def key_probes(self) -> list[KeyProbe]:
        """See `Generator.key_probes`."""
        producers = self.pool.performing("enqueue")
        probes = [KeyProbe("enqueue", key, producers, partial(self._enqueue, key)) for key in self.keys]
        consumers = self.pool.performing("dequeue")
        for key in self.keys:
            dequeue = partial(Step, "dequeue", key=key)
            probes.append(KeyProbe("dequeue", key, consumers, dequeue, partial(self._feed, key)))
        if self._has_ack:
            probes += [KeyProbe("ack", key, consumers, None, partial(self._deliver, key)) for key in self.keys]
        return probes if len(self.keys) > 1 else []

    async def _deliver(self, key: str, wait: Wait) -> None:
        """Cause an ack. It takes a new message, because one whose ack has failed may stay hidden for long."""
        await self.produce(key, wait)
        await self._poll(key, wait)

    async def _feed(self, key: str, wait: Wait) -> None:
        """Keep a message in a queue, because its dequeues may fail only when they have one to deliver."""
        if key not in self.unconsumed.values():
            await self.produce(key, wait)

    async def finish(self, wait: Wait) -> Ending:
        """See `Generator.finish`."""
        return await _Drain(self, wait).run()


class _Recovery:
    """Offer messages until each consumer that received one before the faults has received another.

    A consumer that has lost its subscription finds the queue empty for ever, and the others hide that by taking its
    share. So each consumer stops polling once it has a message, and the last one polls alone.
    """

    def __init__(self, queue: QueueGenerator, wait: Wait) -> None:
        self._pool = queue.pool
        self._queue = queue
        self._wait = wait
        self._consumers = queue.pool.performing("dequeue")
        self._refusing: set[Process] = set()
        """The consumers whose dequeues have all failed here. A failover may have made their member a standby."""
        self._answering: set[Process] = set()

    async def run(self) -> bool:
        """Return False if the history fills up first. The caller sets the time limit."""
        queue, wait = self._queue, self._wait
        for key in queue.keys:
            wait.report(Obstacle(f"no enqueue succeeded on the key {key}", "its first attempts had not ended"))
            while not await queue.produce(key, wait) and not self._pool.is_full:
                producers = self._pool.performing("enqueue")
                text = f"no enqueue succeeded on the key {key}; it failed {producers[0].describe_failure()}"
                wait.report(Obstacle(text, excuse_of(producers)))
                await asyncio.sleep(PROBE_RETRY_S)
        wait.report(Obstacle("a consumer has received no message", "it had not polled every key; raise system.timeout"))
        rounds = 0
        while not self._pool.is_full:
            if self._why_not_receiving():
                await for_all(self._consumers, self._poll)
            obstacle = self._why_not_receiving()
            if obstacle is None:
                # If a key loses its only consumer, the drain shows that.
                return all([await self._share(key, needed) for key, needed in queue.sharing.items() if needed > 1])
            wait.report(obstacle)
            # A broker may deal out each key's messages in turn, even to idle consumers. After a whole turn, slow down.
            rounds += 1
            for key in queue.keys if rounds <= len(self._consumers) else [self._pool.rng.choice(queue.keys)]:
                await queue.produce(key, wait)
            await asyncio.sleep(PROBE_RETRY_S)
        wait.report(Obstacle(wait.obstacle.text, "the history grew too large"))
        return False

    async def _share(self, key: str, needed: int) -> bool:
        """Offer messages until enough members have received one of this key. Returns as `run` does."""
        pool, wait, receivers = self._pool, self._wait, self._queue.receipts[key]
        rounds, began_s = 0, now_s()
        while (count := len(receivers)) < needed:
            waiting = [consumer for consumer in self._consumers if consumer.allocation not in receivers]
            suspect = next((consumer for consumer in waiting if consumer in self._queue.expected), waiting[0])
            text = f"the consumer in {member_name(suspect.allocation)} has consumed no message of the key {key}"
            advice = "if it is a standby, set clients.standbys"
            text += f"; it failed {suspect.describe_failure()}" if suspect.failures else f"; {advice}"
            if pool.is_full:
                wait.report(Obstacle(text, "the history grew too large"))
                return False
            has_had_turn = rounds > len(self._consumers)
            excuse = excuse_of(waiting) if has_had_turn else "it had too few chances; raise system.timeout"
            wait.report(Obstacle(text, excuse, suspect.allocation))
            await self._queue.produce(key, wait)
            await for_all(waiting, lambda consumer: pool.probe_once(consumer, Step("dequeue", key=key), wait))
            if len(receivers) > count:  # the number of keys is the harness's choice, so it costs the system no time
                wait.deadline.pause_since(began_s)
                rounds, began_s = 0, now_s()
            else:
                rounds += 1
                await asyncio.sleep(PROBE_RETRY_S)
        return True

    async def _poll(self, consumer: Process) -> None:
        for key in self._pool.rng.sample(self._queue.keys, len(self._queue.keys)):
            if consumer in self._queue.receivers or not self._why_not_receiving():
                return
            outcome = await self._pool.probe_once(consumer, Step("dequeue", key=key), self._wait)
            if outcome.type == "ok":
                self._answering.add(consumer)
                self._refusing.discard(consumer)
            elif outcome.delivery == "timeout" or consumer.failures >= READ_ATTEMPTS:
                if consumer not in self._answering:
                    self._refusing.add(consumer)
                return

    def _why_not_receiving(self) -> Obstacle | None:
        receivers, standbys = self._queue.receivers, self._pool.clients.standbys
        waiting = [consumer for consumer in self._queue.expected if consumer not in receivers]
        starved = [consumer for consumer in waiting if consumer not in self._refusing]
        # Another member may take over from one that refuses dequeues, but only a declared standby may return nothing.
        if _count_members(starved) <= standbys and _count_members(receivers) >= self._queue.members_needed:
            return None
        consumer = (starved or waiting or self._consumers)[0]
        text = f"the consumer in {member_name(consumer.allocation)} has consumed no message, although messages waited"
        if consumer.failures:
            text += f"; it failed {consumer.describe_failure()}"
        elif receivers:
            text += " and the other consumers stopped polling; if it is a standby, set clients.standbys"
        return Obstacle(text, consumer.excuse, consumer.allocation)


def _most_overlapping(periods: Sequence[tuple[float, float]]) -> int:
    return max(sum(first_s <= at_s <= last_s for first_s, last_s in periods) for at_s, _ in periods)


def _count_members(consumers: Iterable[Process]) -> int:
    return len({consumer.allocation for consumer in consumers})


class _Drain:
    """Dequeue until every key is empty. While a message is missing, wait for its redelivery until the deadline."""

    def __init__(self, queue: QueueGenerator, wait: Wait) -> None:
        self._pool = queue.pool
        self._consumers = queue.pool.performing("dequeue")
        self._queue = queue
        self._wait = wait
        self._empty: set[tuple[Process, str]] = set()
        """Each consumer with each key that it has found empty in this round."""
        self._delivering: set[tuple[Process, str]] = set()
        """Each consumer with each key whose last successful dequeue in this round returned a message."""
        # The deadline may be shorter than the time for which a broker hides a message. `settle` replaces this guess.
        is_settled = self._pool.clients.settle is not None or self._pool.clients.settle_s
        self._redelivery_s = self._pool.clients.settle_s if is_settled else REDELIVERY_S
        self._began_s = now_s()
        self._first_wait_s = REDELIVERY_S if queue.may_hide_messages and not is_settled else 0

    @property
    def _redelivered_by_s(self) -> float:
        by_s = max(self._began_s + self._first_wait_s, self._queue.hidden_s + self._redelivery_s)
        return min(by_s, self._began_s + REDELIVERIES_MAX * self._redelivery_s)

    async def run(self) -> Ending:
        """Drain the queues. Each key gets one `drain` around its dequeues, which succeeds if they were enough."""
        pool, deadline = self._pool, self._wait.deadline
        node = self._consumers[0].allocation
        drains = [Op(next(pool.process_numbers), "invoke", "drain", key=key, node=node) for key in self._queue.keys]
        for drain in drains:
            pool.record(drain)
        if obstacle := await self._repeat():
            claim = self._wait.claim(CONVERGED, f"after {deadline.elapsed_s:.0f} s, {obstacle.text}", is_met=False)
            ending = Ending(claim, obstacle.text)
        elif self._queue.unconsumed and self._queue.is_violated:
            summary = "the queue was empty; after a duplicate, the drain did not wait for the missing messages"
            ending = Ending(Claim(CONVERGED, "liveness", "held", summary), summary)
        elif self._queue.unconsumed:
            summary = "the queue was empty at the deadline; for the missing messages, see message-delivery"
            excuse = "the queue was still delivering messages" if self._is_progressing() else deadline.excuse
            ending = Ending(Claim(CONVERGED, "liveness", "held", summary), excuse)
        else:
            members = pluralise(_count_members(consumer for consumer, _ in self._empty), "member")
            summary = f"the queue was empty at {members} after {deadline.elapsed_s:.1f} s"
            ending = Ending(self._wait.claim(CONVERGED, summary, is_met=True))
        error = ending.why_not_final
        for drain in drains:
            pool.record(replace(drain, type="fail" if error else "ok", value=[], error=error))
        return ending

    async def _repeat(self) -> Obstacle | None:
        deadline, pause_s, empty_rounds = self._wait.deadline, PAUSE_S_MIN, 0
        while True:
            is_last = deadline.has_passed
            began_s = now_s()
            obstacle = await self._empty_all_keys()
            missing = len(self._queue.unconsumed)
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
            if empty_rounds or (not obstacle and began_s < self._redelivered_by_s):
                deadline.pause_since(began_s)

    async def _empty_all_keys(self) -> Obstacle | None:
        """Run one round. It takes so many dequeues that some may fail by chance, so it goes on while it advances."""
        self._empty, self._delivering = set(), set()
        futile_attempts = 0
        while futile_attempts < READ_ATTEMPTS and self._why_not_empty():
            found_empty = len(self._empty)
            await for_all(self._consumers, self._consume)
            futile_attempts = 0 if len(self._empty) > found_empty else futile_attempts + 1
        return self._why_not_empty()

    async def _consume(self, consumer: Process) -> None:
        # Its member's own keys come first, so that an error on another shard's key cannot keep it from them.
        for key in sorted(self._queue.keys, key=lambda key: self._pool.failed_s("dequeue", key, consumer.allocation)):
            if (consumer, key) not in self._empty and not await self._consume_key(consumer, key):
                return

    async def _consume_key(self, consumer: Process, key: str) -> bool:
        """Dequeue until the key is empty. Return False after an unknown outcome, because each weakens the check."""
        failures = late = 0
        while failures < READ_ATTEMPTS and late < LATE_MESSAGES_MAX and not self._pool.is_full:
            outcome = await self._pool.probe_once(consumer, Step("dequeue", key=key), self._wait)
            if outcome.type == "info":
                return False
            if outcome.type == "fail":
                failures += 1
            elif outcome.value is None:
                self._delivering.discard((consumer, key))
                self._empty.add((consumer, key))
                break
            else:
                self._delivering.add((consumer, key))
                failures = 0
                late += self._wait.deadline.has_passed
        return True

    def _why_not_empty(self) -> Obstacle | None:
        if self._pool.is_full:
            return Obstacle("the queue was not drained", "the history grew too large")
        if self._delivering:
            excuse = "new messages were still arriving; raise system.converge_timeout" if self._is_progressing() else ""
            return Obstacle("the queue is not empty", excuse)
        everywhere = set().union(*self._queue.served.values())
        for key in self._queue.keys:
            empty = {consumer.allocation for consumer in self._consumers if (consumer, key) in self._empty}
            # In a sharded system, fewer members may serve one key than serve any.
            served = self._queue.served[key]
            is_shard_empty = served < everywhere and len(empty) >= len(served)
            if not is_shard_empty and (obstacle := self._pool.why_too_few("dequeue", empty)):
                return replace(obstacle, text=f"on the key {key}, {obstacle.text}")
        return None

    def _is_progressing(self) -> bool:
        return now_s() - self._queue.consumed_s < self._wait.deadline.elapsed_s / 4
