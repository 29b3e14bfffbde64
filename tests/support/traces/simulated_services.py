"""Simulate a queue and a lock behind an unreliable network, and record their clients' histories.

This imports nothing from Skerry. Whether a history is broken follows from the service's own state.
"""

from __future__ import annotations

import heapq
import itertools
from random import Random

TIMEOUT_S = 2.0
LEASE_S = 3.0
VISIBILITY_S = 2.5


class Simulation:
    """Run clients, which are generators that yield (function, value) and receive (outcome, result).

    Attributes:
        is_broken: The bug has done damage, and the clients have the responses that depend on it.
    """

    def __init__(self, rng: Random, bug: str) -> None:
        self.rng, self.bug = rng, bug
        self.events = []
        self.now_s = 0.0
        self.is_broken = False
        self.numbers = itertools.count(1)
        self._agenda = []
        self._trouble = rng.choice([0.02, 0.08, 0.15])

    def run(self, clients):
        for client in clients:
            self._after(self.rng.random(), self._send, client, next(self.numbers), None)
        while self._agenda:
            self.now_s, _, action, arguments = heapq.heappop(self._agenda)
            action(*arguments)

    def strikes(self, bug):
        return self.bug == bug and not self.is_broken and self.rng.random() < 0.3

    def record(self, process, kind, function, value):
        self.events.append(
            {"process": process, "type": kind, "f": function, "value": value, "time": int(self.now_s * 1e9)}
        )

    def _after(self, delay_s, action, *arguments):
        heapq.heappush(self._agenda, (self.now_s + delay_s, next(self.numbers), action, arguments))

    def _delay_s(self):
        return self.rng.uniform(0, 10 if self.rng.random() < self._trouble else 0.3)

    def _send(self, client, process, response):
        try:
            function, value = client.send(response)
        except StopIteration:
            return
        self.record(process, "invoke", function, value)
        there_s, back_s = self._delay_s(), self._delay_s()
        is_answered = there_s + back_s < TIMEOUT_S

        def complete(outcome, result):
            self.record(process, outcome, function, result if outcome == "ok" else value)
            successor = next(self.numbers) if outcome == "info" else process
            self._after(self._delay_s(), self._send, client, successor, (outcome, result))

        def arrive():
            is_dropped = self.rng.random() < self._trouble
            reply = ("fail", None) if is_dropped else getattr(self, function)(value, client, is_answered)
            if is_answered:
                self._after(back_s, complete, *reply)

        self._after(there_s, arrive)
        if not is_answered:
            self._after(TIMEOUT_S, complete, "info", None)


class Queue(Simulation):
    BUGS = ("drops", "stores-refused", "invents", "keeps-consumed", "forgets-unacked")

    def __init__(self, rng, bug):
        super().__init__(rng, bug)
        self.has_ack, self.is_exactly_once = rng.random() < 0.5, rng.random() < 0.5
        self.options = {"delivery": "exactly-once" if self.is_exactly_once else "at-least-once"}
        self.visible_s, self.owners, self.surplus = {}, {}, {}
        self.promised, self.received = set(), set()
        self.run([self.producer(), self.producer(), *(self.consumer() for _ in range(3))])
        self.record(0, "invoke", "drain", None)
        self.record(0, "ok", "drain", [*self.visible_s, *self.surplus])

    def producer(self):
        for _ in range(8):
            yield "enqueue", next(self.numbers)

    def consumer(self):
        for _ in range(8):
            _, message = yield "dequeue", None
            if message and self.has_ack:
                yield "ack", message

    def damage(self, surplus=None):
        self.is_broken = True
        if surplus:
            self.surplus[surplus] = self.now_s + 2 * TIMEOUT_S

    def enqueue(self, message, client, is_answered):
        if is_answered and self.strikes("stores-refused"):
            self.damage(message)
            return "fail", None
        if self.strikes("invents"):
            self.damage(-message)
        if is_answered and self.strikes("drops"):
            self.damage()
            return "ok", message
        self.visible_s[message] = self.now_s
        if is_answered:
            self.promised.add(message)
        return "ok", message

    def dequeue(self, _, client, is_answered):
        if is_answered and any(due_s <= self.now_s for due_s in self.surplus.values()):
            return "ok", self.surplus.popitem()[0]
        visible = [message for message, due_s in self.visible_s.items() if due_s <= self.now_s]
        if not visible:
            return "ok", None
        message = self.rng.choice(visible)
        self.visible_s[message], self.owners[message] = self.now_s + VISIBILITY_S, client
        if is_answered:
            self.received.add(message)
        if not self.has_ack:
            self.remove(message, is_answered)
        elif message in self.promised - self.received and self.strikes("forgets-unacked"):
            del self.visible_s[message]
            self.damage()
        return "ok", message

    def ack(self, message, client, is_answered):
        if self.is_exactly_once and (message not in self.visible_s or self.owners[message] is not client):
            return "fail", None
        self.remove(message, is_answered)
        return "ok", message

    def remove(self, message, is_answered):
        if self.is_exactly_once or self.rng.random() < 0.9:
            self.visible_s.pop(message, None)
        if self.is_exactly_once and is_answered and self.strikes("keeps-consumed"):
            self.damage(message)


class Lock(Simulation):
    BUGS = ("grants-twice", "unfenced", "unfenced", "applies-refused")

    def __init__(self, rng, bug):
        super().__init__(rng, bug)
        self.options = {"lease_s": LEASE_S}
        self.expires_s, self.tokens = {}, {}
        self.displaced_by = {}
        self.resource, self.fence = None, 0
        self.reported_token = 0
        """The highest token whose use some client has learnt of."""
        self.run([self.client() for _ in range(4)])

    def client(self):
        for _ in range(10):
            holder = next(self.numbers)
            outcome, _ = yield "acquire", holder
            if outcome == "ok":
                for function in self.rng.choices(["use", "use", "renew"], k=self.rng.randint(1, 4)):
                    yield function, holder
            if outcome != "fail":
                yield "release", holder

    def acquire(self, holder, client, is_answered):
        rivals = [rival for rival, until_s in self.expires_s.items() if until_s > self.now_s]
        if rivals and not (is_answered and self.strikes("grants-twice")):
            return "fail", None
        self.displaced_by.update(dict.fromkeys(rivals, holder))
        self.expires_s[holder], self.tokens[holder] = self.now_s + LEASE_S, len(self.tokens) + 1
        return "ok", holder

    def renew(self, holder, client, is_answered):
        if self.expires_s.get(holder, 0) <= self.now_s:
            return "fail", None
        self.expires_s[holder] = self.now_s + LEASE_S
        if is_answered and holder in self.displaced_by:
            # The rival was granted the lock wholly between this holder's acquire and this renewal.
            rival = self.displaced_by[holder]
            order = [(event["f"], event["type"], event["value"]) for event in self.events]
            wanted = [("acquire", "ok", holder), ("acquire", "invoke", rival), ("acquire", "ok", rival)]
            remaining = iter(order)
            self.is_broken |= all(event in remaining for event in [*wanted, ("renew", "invoke", holder)])
        return "ok", holder

    def release(self, holder, client, is_answered):
        self.expires_s.pop(holder, None)
        return "ok", holder

    def use(self, holder, client, is_answered):
        token = self.tokens[holder]
        is_refused = token < self.fence and self.bug != "unfenced"
        if is_refused and self.bug != "applies-refused":
            return "fail", None
        previous, self.resource, self.fence = self.resource, holder, max(self.fence, token)
        if is_refused:
            return "fail", None
        if is_answered and self.bug != "grants-twice":
            for seen in (self.tokens.get(previous, 0), token):
                self.is_broken |= seen < self.reported_token
                self.reported_token = max(self.reported_token, seen)
        return "ok", previous
