"""Bugs that crash a member, or stop part of the service for good. Every answer that they give is right."""

import itertools
import os
import random
import signal
import subprocess
import sys
import threading
import time

from .store import DATA, PRIMARY, READY, WRITES, GossipStore, Message, Session, entry_of, fail, info, ok
from .witness import Witness


def hang() -> None:
    threading.Event().wait()


class ReadOnlyForever(Witness):
    """The primary turns read-only when it loses a backup, and never turns back."""

    broken: tuple[str, ...] = WRITES

    def on_trigger(self) -> None:
        if self.index == PRIMARY:
            self.report(f"never completes {', '.join(self.broken)} again")

    def execute(self, request: Message) -> Message:
        if self.is_triggered_primary and request["f"] in self.broken:
            return self.execute_broken(request)
        return super().execute(request)

    def execute_broken(self, request: Message) -> Message:
        """Handle an operation that no longer works."""
        return fail("temporarily unavailable")


class ReadsFailForever(ReadOnlyForever):
    """The primary never renews its read lease after a fault. Writes still work."""

    broken = ("read",)


class CasFailsForever(ReadOnlyForever):
    """A leaked transaction lock makes every cas fail, also with the right value. Reads and writes still work."""

    broken = ("cas",)


class WritesDeadlock(ReadOnlyForever):
    """Writes wait forever for a backup's old connection. Reads and health checks still work."""

    def execute_broken(self, request: Message) -> Message:
        hang()
        return info("interrupted")


class AcknowledgementsLost(ReadOnlyForever):
    """After a fault, writes take effect but are never acknowledged again."""

    def execute_broken(self, request: Message) -> Message:
        self.commit(entry_of(request))
        return info("replication timed out")


class HalfOfWritesFail(ReadOnlyForever):
    """After a fault, half of the connections in the primary's pool stay dead."""

    def execute_broken(self, request: Message) -> Message:
        if random.getrandbits(1):
            return fail("the connection is closed")
        return Witness.execute(self, request)


class PollsStall(Witness):
    """The polls at a backup that was cut off succeed, but never deliver a new entry."""

    watermark = 0

    def on_trigger(self) -> None:
        self.watermark = len(self.entries)

    def batch(self, key: str, offset: int) -> list[int]:
        if not self.is_triggered_backup:
            return super().batch(key, offset)
        if len(self.entries) > self.watermark:
            self.report(f"delivers nothing after entry {self.watermark}")
        return [value for entry_key, value in self.entries[: self.watermark] if entry_key == key][offset:]


class PollsWithholdLast(Witness):
    """After a fault, polls keep making progress but always stay one entry behind."""

    def batch(self, key: str, offset: int) -> list[int]:
        batch = super().batch(key, offset)
        if self.triggered and batch:
            self.report("never delivers the newest entry")
            return batch[:-1]
        return batch


class BackupNeverRejoins(Witness):
    """A backup that was cut off refuses all requests for good, but still reports that it is ready."""

    def sync(self, peer: int) -> None:
        if self.is_triggered_backup:
            self.report("gave up on the primary")
            hang()
        super().sync(peer)


class GossipNeverResumes(Witness, GossipStore):
    """A member that has lost all its peers never shares its elements again."""

    is_silent = False

    def on_peer_lost(self, peer: int) -> None:
        if self.entries and not any(self.reachable.values()):
            self.is_silent = True

    def execute(self, request: Message) -> Message:
        with self.lock:
            if self.is_silent and request["f"] == "pull":
                return ok([])
            if self.is_silent and request["f"] == "add":
                self.report(f"never shares {entry_of(request)}")
            return super().execute(request)


class RecoveryHangs(Witness):
    """A restarted backup runs, but never finishes its recovery."""

    def on_restart(self) -> None:
        self.report("recovery hangs")
        hang()


class RecoverySpins(Witness):
    """A restarted backup retries its recovery in a busy loop, and logs each attempt."""

    def on_restart(self) -> None:
        self.report("recovery spins")
        for attempt in itertools.count(1):
            print(f"{time.time():.3f} replaying the journal, attempt {attempt}", flush=True)
            sum(range(10_000_000))


class ReadyButDeaf(Witness):
    """A restarted primary reports that it is ready, but never listens."""

    def on_restart(self) -> None:
        READY.touch()
        self.report("never listens")
        hang()


class StaleLockFile(Witness):
    """A killed member refuses to start, again and again, because of its old lock file."""

    def on_restart(self) -> None:
        self.crash("the data directory is locked")


class FirstRecoveryCrashes(Witness):
    """A killed member crashes once during recovery, and works after the next restart."""

    def on_restart(self) -> None:
        repaired = DATA / "repaired"
        if not repaired.exists():
            repaired.touch()
            self.crash("the index is corrupt")


class CrashOnRejoin(Witness):
    """A backup fails an assertion when the partition heals, and works after its restart."""

    def on_peer_back(self, peer: int) -> None:
        if self.is_triggered_backup:
            self.crash("the commit index is out of range")


class WorkerCrashes(Witness):
    """A short-lived worker has a segmentation fault when a peer is lost. Its master does not log the signal."""

    def on_trigger(self) -> None:
        if subprocess.call(["/bin/sh", "-c", "ulimit -c 0; kill -SEGV $$"]) == -signal.SIGSEGV:
            self.report("lost a worker")


class WorkerRaises(Witness):
    """A worker dies of an uncaught exception when a peer is lost. Its master logs the exit code."""

    def on_trigger(self) -> None:
        code = subprocess.call([sys.executable, "-Sc", "[].pop()"], stderr=sys.stdout)
        self.report(f"a worker exited with code {code}")


class CrashesAfterWipe(Witness):
    """A wiped backup mentions its missing journal, and then dies of an unrelated bug."""

    def run(self) -> None:
        if self.was_wiped():
            self.report("the journal is missing")
            self.entries.pop()
        super().run()


class LogsBrokenInvariant(Witness):
    """A member logs a line that the scenario forbids, and goes on."""

    def on_trigger(self) -> None:
        self.report("invariant 7 is broken")


class SilentExit(Witness):
    """The main loop of a backup ends when it is cut off, and the service exits with 0."""

    def on_trigger(self) -> None:
        if self.index != PRIMARY:
            self.crash("the main loop ended", status=0)


class BystanderKilled(Witness):
    """The primary's watchdog sends it SIGKILL while a fault has killed another member."""

    def on_trigger(self) -> None:
        if self.index == PRIMARY:
            self.report("killed by its watchdog")
            os.kill(os.getpid(), signal.SIGKILL)
            # The first process of a PID namespace ignores its own signals.
            os._exit(128 + signal.SIGKILL)


class CrashOnFinalRead(Witness):
    """A backup crashes once, at its first read of the whole set after the heal."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_triggered_backup and not self.is_cut_off and request["f"] == "read":
            self.crash("the iterator is invalid")
        return super().respond(request, session)


class BackupRefusesWrites(Witness):
    """A backup that was cut off never forwards a write again. It still serves reads."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_triggered_backup and request["f"] in WRITES:
            self.report("never forwards a write again")
            return fail("no route to the primary")
        return super().respond(request, session)


class WatchOnlyReplays(Witness):
    """A backup that was cut off replays the log to each new poller, and then hangs."""

    def batch(self, key: str, offset: int) -> list[int]:
        if self.is_triggered_backup and offset:
            self.report("delivers nothing after the first batch")
            hang()
        return super().batch(key, offset)


class SlowCrashLoop(Witness):
    """A killed member works after each restart, and crashes some seconds later."""

    def on_restart(self) -> None:
        threading.Timer(3, self.crash, ("compaction found a torn page",)).start()


class PanicsOnShutdown(Witness):
    """A member raises an uncaught exception during a graceful stop."""

    def run(self) -> None:
        def shut_down(*_: object) -> None:
            self.report("panics on SIGTERM")
            raise RuntimeError("the journal was closed twice")

        signal.signal(signal.SIGTERM, shut_down)
        super().run()
