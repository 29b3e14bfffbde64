"""Correct stores that are easily mistaken for broken ones."""

import os
import signal
import subprocess
import threading
import time
import traceback

from .store import DATA, PRIMARY, READY, WRITES, Entry, GossipStore, Message, Session, Store, fail, info

DELAY_S = 3.0
"""Longer than the clients run after the heal, and well within the system's timeout."""


class SlowStart(Store):
    """Members take seconds to start."""

    def run(self) -> None:
        time.sleep(DELAY_S)
        super().run()


class ReadyTooEarly(SlowStart):
    """Members report that they are ready seconds before they listen, also after a restart."""

    def run(self) -> None:
        READY.touch()
        super().run()


class OnlyPrimarySyncs(Store):
    """A power cut takes the backups' journals, and they copy the primary's again, which is synced."""

    def commit(self, entry: Entry) -> None:
        with self.lock:
            super().commit(entry)
            if self.index == PRIMARY:
                self.journal.sync()


class SlowRecovery(Store):
    """A killed member takes seconds to replay its journal."""

    def on_restart(self) -> None:
        time.sleep(DELAY_S)


class LongReplay(Store):
    """A killed member replays its journal for longer than the system's timeout, and logs its progress."""

    def on_restart(self) -> None:
        for segment in range(30):
            print(f"replayed {segment} of 30 segments", flush=True)
            time.sleep(0.5)


class ShedsWrites(Store):
    """Each member refuses every other write, with or without a fault."""

    writes = 0

    def respond(self, request: Message, session: Session) -> Message:
        if request["f"] in WRITES:
            self.writes += 1
            if self.writes % 2:
                return fail("too many requests")
        return super().respond(request, session)


class WritesResumeLate(Store):
    """A restarted primary is ready at once, but refuses writes for some seconds."""

    writable_s = 0.0

    def on_restart(self) -> None:
        self.writable_s = time.monotonic() + DELAY_S

    def execute(self, request: Message) -> Message:
        if request["f"] in WRITES and time.monotonic() < self.writable_s:
            return fail("safe mode")
        return super().execute(request)


class SlowGossip(GossipStore):
    """An eventually consistent set, whose elements become visible at other members after some seconds."""

    def __init__(self, index: int, model: str) -> None:
        super().__init__(index, model)
        self.first_seen_s: dict[Entry, float] = {}

    def merge(self, entry: Entry) -> None:
        now_s = time.monotonic()
        if now_s - self.first_seen_s.setdefault(entry, now_s) >= DELAY_S:
            super().merge(entry)


class DelayedVisibility(Store):
    """Like a search index, all members agree on an old set until the next refresh shows the new elements."""

    def __init__(self, index: int, model: str) -> None:
        super().__init__(index, model)
        self.visible_s: dict[Entry, float] = {}

    def commit(self, entry: Entry) -> None:
        self.visible_s[entry] = time.monotonic() + DELAY_S
        super().commit(entry)

    def read(self, key: str) -> list[int]:
        now_s = time.monotonic()
        return [value for value in self.values(key) if self.visible_s.get((key, value), 0) <= now_s]


class ReadOnlyStandbys(Store):
    """Backups refuse every write."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.index != PRIMARY and request["f"] in WRITES:
            return fail("read-only standby")
        return super().respond(request, session)


class ExitsWithoutQuorum(Store):
    """A backup exits by design when it is cut off, and the scenario waives that."""

    def on_peer_lost(self, peer: int) -> None:
        if peer == PRIMARY:
            print("lost the quorum; exiting", flush=True)
            os._exit(3)


class StopsWorkers(Store):
    """A member that loses a peer stops its workers on purpose, even with SIGABRT, and logs each signal."""

    def on_peer_lost(self, peer: int) -> None:
        for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGABRT):
            worker = subprocess.Popen(["/bin/sleep", "60"])
            worker.send_signal(number)
            print(f"worker {worker.pid} exited on signal {-worker.wait()}; every invariant holds", flush=True)


class LogsHandledErrors(Store):
    """A member logs a traceback for each failed request to a peer, and goes on."""

    def sync(self, peer: int) -> None:
        try:
            super().sync(peer)
        except OSError:
            traceback.print_exc()
            raise


class RefusesWipedVolume(Store):
    """A wiped backup dies once, of an exception that names its missing journal."""

    def run(self) -> None:
        if self.was_wiped():
            raise RuntimeError("the journal is missing")
        super().run()


class StopsWithCodeOne(Store):
    """Members answer SIGTERM with exit code 1."""

    def run(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
        super().run()


class NeedsSetup(Store):
    """No member becomes ready until a setup command has initialised the primary."""

    def run(self) -> None:
        while self.index == PRIMARY and not (DATA / "initialised").exists():
            time.sleep(0.1)
        super().run()


class LaggingPolls(DelayedVisibility):
    """Polls deliver an entry some seconds after reads show it."""

    def batch(self, key: str, offset: int) -> list[int]:
        return super().read(key)[offset:]

    def read(self, key: str) -> list[int]:
        return self.values(key)


class SmallBatches(Store):
    """A poll delivers at most three entries, so a new poller needs many polls to catch up."""

    def batch(self, key: str, offset: int) -> list[int]:
        return super().batch(key, offset)[:3]


class LateWrites(Store):
    """Some writes have an unknown outcome and take effect seconds later, even during the final reads."""

    writes = 0

    def respond(self, request: Message, session: Session) -> Message:
        if self.index == PRIMARY and request["f"] in WRITES:
            self.writes += 1
            if self.writes % 6 == 0:
                threading.Timer(DELAY_S / 2, self.execute, (request,)).start()
                return info("queued")
        return super().respond(request, session)


class ShedsLoad(Store):
    """Each member refuses every other read, with or without a fault, and logs an alarming message."""

    reads = 0

    def respond(self, request: Message, session: Session) -> Message:
        if request["f"] == "read":
            self.reads += 1
            if self.reads % 2:
                print("FATAL: too many requests", flush=True)
                return fail("try again")
        return super().respond(request, session)
