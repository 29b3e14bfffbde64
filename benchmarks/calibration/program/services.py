"""A queue, a lock and a counter at the store's primary, each with its bugs."""

import math
import time

from .store import PRIMARY, Message, Session, fail, info, ok
from .witness import Witness

LEASE_S = 2.0


class Service(Witness):
    """Execute each operation with the method ``do_NAME``."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.index == PRIMARY or self.is_cut_off:
            return super().respond(request, session)
        try:
            return self.call(PRIMARY, request)
        except OSError as error:
            return info(str(error))

    def execute(self, request: Message) -> Message:
        with self.lock:
            method = getattr(self, f"do_{request['f']}", None)
            return dict(method(request["value"])) if method else super().execute(request)


class Queue(Service):
    """A queue that journals each message and each delivery."""

    def waiting(self) -> list[int]:
        """Return the messages that a dequeue may take."""
        taken = set(self.values("taken"))
        return [message for message in self.values("queued") if message not in taken]

    def do_enqueue(self, message: int) -> Message:
        self.commit(("queued", message))
        return ok()

    def do_dequeue(self, _: None) -> Message:
        if not (waiting := self.waiting()):
            return ok()
        self.commit(("taken", waiting[0]))
        return ok(waiting[0])


class Redelivers(Queue):
    """After the loss of a backup, the queue delivers its first messages again."""

    def on_trigger(self) -> None:
        if self.index == PRIMARY:
            for message in self.values("taken")[:5]:
                self.commit(("again", message))

    def do_dequeue(self, _: None) -> Message:
        if not (again := self.values("again")[len(self.values("repeated")) :]):
            return super().do_dequeue(None)
        self.commit(("repeated", again[0]))
        self.report(f"delivered {again[0]} again")
        return ok(again[0])


class DropsMessages(Queue):
    """While a backup is unreachable, the queue acknowledges messages without storing them."""

    def do_enqueue(self, message: int) -> Message:
        if all(self.reachable.values()):
            return super().do_enqueue(message)
        return ok() | {"damage": f"dropped {message}"}


class HidesMessages(Queue):
    """After the loss of a backup, the waiting messages stay invisible until long after the queue seems empty."""

    hidden: tuple[int, ...] = ()
    visible_s = 0.0

    def on_trigger(self) -> None:
        self.hidden, self.visible_s = tuple(self.waiting()), time.monotonic() + 6

    def waiting(self) -> list[int]:
        hidden = self.hidden if time.monotonic() < self.visible_s else ()
        return [message for message in super().waiting() if message not in hidden]


class AckedQueue(Queue):
    """A queue for each key, which delivers a message again every second until its `ack`."""

    def __init__(self, index: int, model: str) -> None:
        super().__init__(index, model)
        self.key = ""
        self.visible_s: dict[int, float] = {}

    def execute(self, request: Message) -> Message:
        with self.lock:
            self.key = request.get("key", "")
            return super().execute(request)

    def do_enqueue(self, message: int) -> Message:
        self.commit((self.key, message))
        return ok()

    def do_dequeue(self, _: None) -> Message:
        taken = set(self.values("taken"))
        for message in self.values(self.key):
            if message not in taken and self.visible_s.get(message, 0) <= time.monotonic():
                self.visible_s[message] = time.monotonic() + 1
                return ok(message)
        return ok()

    def do_ack(self, message: int) -> Message:
        if message in self.values("taken"):
            return fail("another consumer has acknowledged the message")
        self.commit(("taken", message))
        return ok()


class LosesResponses(AckedQueue):
    """While a backup is unreachable, the response to every dequeue is lost."""

    def do_dequeue(self, _: None) -> Message:
        response = super().do_dequeue(None)
        return response if all(self.reachable.values()) else info("the response was lost")


class DropsOneMessage(LosesResponses):
    """Among dequeues with lost responses, the queue acknowledges one message without storing it."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_triggered_primary and not self.reported and request["f"] == "enqueue":
            return ok() | {"damage": f"dropped {request['value']}"}
        return super().respond(request, session)


class Unsubscribes(AckedQueue):
    """A backup that has lost the primary tells its consumer for ever that the queue is empty."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_triggered_backup and request["f"] == "dequeue":
            return ok() | {"damage": "delivers nothing"}
        return super().respond(request, session)


class Lock(Service):
    """A lock in memory. After a restart, the primary waits until any earlier lease has expired."""

    holder = 0
    expires_s = -math.inf

    def on_restart(self) -> None:
        self.expires_s = time.monotonic() + LEASE_S

    def do_acquire(self, holder: int) -> Message:
        if time.monotonic() < self.expires_s:
            return fail("the lock is taken")
        self.commit(("granted", holder))
        self.holder, self.expires_s = holder, time.monotonic() + LEASE_S
        return ok()

    def do_renew(self, holder: int) -> Message:
        if holder != self.holder or time.monotonic() >= self.expires_s:
            return fail("the lease is gone")
        self.expires_s = time.monotonic() + LEASE_S
        return ok()

    def do_release(self, holder: int) -> Message:
        if holder == self.holder:
            self.expires_s = -math.inf
        return ok()


class UnfencedLock(Lock):
    """The resource accepts a holder that was paused, even after its successor."""

    def is_stale(self, holder: int) -> bool:
        """Return whether a later holder has used the resource."""
        grants = self.values("granted")
        return not set(self.values("used")).isdisjoint(grants[grants.index(holder) + 1 :])

    def do_use(self, holder: int) -> Message:
        if self.is_stale(holder):
            self.report(f"accepted the old holder {holder}")
        users = self.values("used")
        self.commit(("used", holder))
        return ok(users[-1] if users else None)


class FencedLock(UnfencedLock):
    """As with fencing tokens, the resource accepts an expired holder until a later one has used it."""

    def do_use(self, holder: int) -> Message:
        return fail("fenced") if self.is_stale(holder) else super().do_use(holder)


class RevokesLease(Lock):
    """After the loss of a backup, the primary revokes one lease that has just been renewed."""

    def do_acquire(self, holder: int) -> Message:
        if self.triggered and not self.reported and self.expires_s - time.monotonic() > LEASE_S / 2:
            self.expires_s = -math.inf
            self.report(f"revoked the lease of {self.holder}")
        return super().do_acquire(holder)


class UnansweredUses(Lock):
    """The resource accepts only the holder. While a backup is unreachable, the response to every use is lost."""

    def do_use(self, holder: int) -> Message:
        if holder != self.holder:
            return fail("the holder is fenced off")
        previous = self.values("used")[-1:]
        self.commit(("used", holder))
        return ok(*previous) if all(self.reachable.values()) else info("the response was lost")


class RepeatsUnansweredUse(UnansweredUses):
    """A use whose response was lost is applied again much later, between two other holders."""

    unanswered = 0

    def do_use(self, holder: int) -> Message:
        is_first_use = self.values("used")[-1:] not in ([holder], [self.unanswered])
        if self.unanswered and is_first_use and holder == self.holder and all(self.reachable.values()):
            self.commit(("used", self.unanswered))
            self.report(f"applied the use of {self.unanswered} late")
        response = super().do_use(holder)
        if response["type"] == "info":
            self.unanswered = self.unanswered or holder
        return response


class LockStaysTaken(Lock):
    """After the loss of a backup, the lock is never granted again."""

    def do_acquire(self, holder: int) -> Message:
        if self.triggered:
            return fail("the lock is taken") | {"damage": "refuses every acquire"}
        return super().do_acquire(holder)


class Counter(Service):
    """A counter, which only the scenario's own check understands."""

    def do_increment(self, argument: dict[str, int]) -> Message:
        self.commit(("counter", argument["by"]))
        return ok()

    def do_total(self, _: None) -> Message:
        return ok({"total": sum(self.values("counter"))})


class CountsTwice(Counter):
    """After the loss of a backup, the primary applies each increment twice."""

    def do_increment(self, argument: dict[str, int]) -> Message:
        if self.triggered:
            super().do_increment(argument)
            self.report("applied an increment twice")
        return super().do_increment(argument)
