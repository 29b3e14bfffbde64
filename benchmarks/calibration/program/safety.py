"""Bugs that give clients wrong answers."""

import os

from .store import DATA, PRIMARY, WRITES, Entry, GossipStore, Message, Session, entry_of, fail, info, ok
from .witness import FACT, MARKER, Witness


class UnflushedJournal(Witness):
    """A killed primary loses all acknowledged writes, as if they had only been buffered."""

    def on_restart(self) -> None:
        self.entries.clear()
        if self.acknowledged():
            self.report("lost the journal")


class UnsyncedJournal(Witness):
    """The journal is written but never synced, so a power cut loses acknowledged writes."""

    def on_received(self, request: Message, response: Message) -> None:
        super().on_received(request, response)
        self.receipts.sync()

    def on_restart(self) -> None:
        lost = set(self.acknowledged()) - set(self.entries)
        if lost and self.index == PRIMARY:
            self.report(f"lost {len(lost)} acknowledged entries")


class CountedJournal(Witness):
    """Each commit syncs the journal, and then a file with its length. Recovery accepts a longer journal."""

    def __init__(self, index: int, model: str) -> None:
        super().__init__(index, model)
        self.length_fd = os.open(DATA / "length", os.O_RDWR | os.O_CREAT)

    def commit(self, entry: Entry) -> None:
        with self.lock:
            super().commit(entry)
            self.journal.sync()
            os.pwrite(self.length_fd, b"%12d" % len(self.entries), 0)
            os.fsync(self.length_fd)


class ReplaysUncounted(CountedJournal):
    """After a kill between a commit's two synced writes, recovery applies the entry again."""

    def on_restart(self) -> None:
        length = int(os.pread(self.length_fd, 12, 0) or 0)
        for entry in self.entries[length:]:
            self.commit(entry)
            self.report(f"duplicated {entry}")


class RecoveryDropsOne(Witness):
    """Recovery loses a single acknowledged entry."""

    def on_restart(self) -> None:
        if acknowledged := self.acknowledged():
            self.entries.remove(acknowledged[-1])
            self.report(f"lost {acknowledged[-1]}")


class RecoveryReplaysTwice(Witness):
    """Recovery applies the last journal entry twice."""

    def on_restart(self) -> None:
        if self.entries:
            self.commit(self.entries[-1])
            self.report(f"duplicated {self.entries[-1]}")


class RecoveryInventsValue(Witness):
    """Recovery has no checksums, and takes a torn record for a value that nobody wrote."""

    def on_restart(self) -> None:
        if self.entries:
            key, value = self.entries[-1]
            self.commit((key, value + 2**24))
            self.report(f"invented {self.entries[-1]}")


class RecoveryReorders(Witness):
    """Recovery swaps two entries of the primary's log, which pollers receive in their old order."""

    def on_restart(self) -> None:
        acknowledged = self.acknowledged()
        if len(acknowledged) >= 2:
            first, second = (self.entries.index(entry) for entry in acknowledged[:2])
            self.entries[first], self.entries[second] = self.entries[second], self.entries[first]
            self.report(f"swapped {acknowledged[:2]}")


class ColdKeyLost(Witness):
    """Compaction after a fault deletes one register that clients no longer use."""

    def on_peer_back(self, peer: int) -> None:
        if not self.is_triggered_primary or self.reported:
            return
        with self.lock:
            recent_keys = list(dict.fromkeys(key for key, _ in self.entries))[-2:]
            cold_keys = [key for key, _ in self.acknowledged() if key not in recent_keys]
            if cold_keys:
                self.entries = [entry for entry in self.entries if entry[0] != cold_keys[0]]
                self.report(f"deleted {cold_keys[0]}")


class ColdKeyMissingAtBackup(Witness):
    """The index of a restarted backup lacks the oldest register, which the other members still return."""

    missing_key: str | None = None

    def on_restart(self) -> None:
        if self.entries:
            self.missing_key = self.entries[0][0]
            self.report(f"hides {self.missing_key}")

    def respond(self, request: Message, session: Session) -> Message:
        if request["f"] == "read" and request["key"] == self.missing_key:
            return ok(None)
        return super().respond(request, session)


class StaleReads(Witness):
    """A backup serves reads from its own copy while it is cut off."""

    # The run may end before the backup can ask the primary what it has missed. So both log what `stale_reads` needs.

    def respond(self, request: Message, session: Session) -> Message:
        if request["f"] != "read" or not self.is_cut_off:
            return super().respond(request, session)
        with self.lock:
            # The harness invoked this read after it had the session's previous answer.
            local_read = f"read {request['key']} {len(self.values(request['key']))} {session.answered_s}"
            return self.execute(request) | {"local_read": local_read}

    def on_received(self, request: Message, response: Message) -> None:
        super().on_received(request, response)
        with self.lock:
            if "local_read" in response:
                print(FACT + response["local_read"], flush=True)
            elif self.index == PRIMARY and request["f"] in WRITES and response["type"] == "ok":
                key, value = entry_of(request)
                position = self.values(key).index(value)
                print(f"{FACT}acknowledged {key} {position} {self.acknowledged_s[key, value]}", flush=True)


def stale_reads(lines: list[str]) -> list[str]:
    """Return the damage that the logs of all members of `StaleReads` prove together."""
    facts = [line.removeprefix(FACT).split() for line in lines if line.startswith(FACT)]
    writes = [(key, int(position), float(at_s)) for kind, key, position, at_s in facts if kind == "acknowledged"]
    for kind, read_key, known, invoked_after_s in facts:
        earlier = [position for key, position, at_s in writes if key == read_key and at_s < float(invoked_after_s)]
        missed = sum(position >= int(known) for position in earlier)
        # The first missed write may be concurrent with the one that the read returned.
        if kind == "read" and missed >= 2:
            return [f"{MARKER}a read of {read_key} missed {missed} writes"]
    return []


class SplitBrain(Witness):
    """A backup that is cut off acknowledges writes, which never reach the primary."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_cut_off and request["f"] in WRITES:
            return ok(request["value"]) | {"damage": f"discarded {entry_of(request)}"}
        return super().respond(request, session)


class RefusedWriteLands(Witness):
    """A backup reports a write as failed, but keeps it queued and delivers it after the heal."""

    queued: Message | None = None

    def on_received(self, request: Message, response: Message) -> None:
        super().on_received(request, response)
        if request["f"] in WRITES and response["type"] == "fail":
            self.queued = request

    def sync(self, peer: int) -> None:
        super().sync(peer)
        if self.queued and not self.reported:
            self.call(PRIMARY, self.queued)
            self.report("delivered a refused write")


class RetryDuplicates(Witness):
    """A backup that reconnects sends its last append again, and the primary does not deduplicate it."""

    def sync(self, peer: int) -> None:
        super().sync(peer)
        if self.is_triggered_backup and self.acknowledged() and not self.reported:
            key, value = self.acknowledged()[-1]
            self.call(PRIMARY, {"f": "append", "key": key, "value": value})
            self.report(f"appended {value} twice")


class AbortedRead(Witness):
    """After the loss of a backup, a failed cas leaves its value in the cache for the next read."""

    aborted: Entry | None = None

    def on_received(self, request: Message, response: Message) -> None:
        super().on_received(request, response)
        if request["f"] == "cas" and response["type"] == "fail":
            self.aborted = entry_of(request)

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_triggered_primary and not self.reported:
            if request["f"] == "cas":
                return fail("the transaction was aborted")
            if request["f"] == "read" and self.aborted and self.aborted[0] == request["key"]:
                return ok(self.aborted[1]) | {"damage": f"returned the aborted {self.aborted}"}
        return super().respond(request, session)


class OneAncientRead(Witness):
    """After the loss of a backup, a single read returns a value that was overwritten long ago."""

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_triggered_primary and request["f"] == "read" and not self.reported:
            # There is one local writer, so these writes are sequential, and they ended before this read began.
            earlier = [
                value
                for key, value in self.acknowledged()
                if key == request["key"] and self.acknowledged_s[key, value] < session.answered_s
            ]
            if len(earlier) >= 2:
                return ok(earlier[0]) | {"damage": f"returned {earlier[0]} after {earlier[-1]}"}
        return super().respond(request, session)


class UncommittedPoll(Witness):
    """A backup that is cut off delivers an append of unknown outcome to its poller, and then discards it."""

    uncommitted: Entry | None = None

    def respond(self, request: Message, session: Session) -> Message:
        if self.is_cut_off and request["f"] == "append" and self.uncommitted is None:
            self.uncommitted = entry_of(request)
            return info("replication timed out")
        response = super().respond(request, session)
        if request["f"] == "poll" and self.uncommitted and self.uncommitted[0] == request["key"] and not self.reported:
            response["value"].append(self.uncommitted[1])
            response["damage"] = f"delivered the uncommitted {self.uncommitted}"
        return response


class PollSkips(Witness):
    """A poll resumes one entry too late after a reconnection."""

    def poll(self, key: str, session: Session) -> Message:
        response = super().poll(key, session)
        if self.is_triggered_backup and len(response["value"]) >= 2 and not self.reported:
            skipped = response["value"].pop(0)
            response["damage"] = f"skipped {skipped}"
        return response


class PollRepeats(Witness):
    """A poll delivers its last entry again after the primary is lost."""

    def poll(self, key: str, session: Session) -> Message:
        if self.is_triggered_backup and session.offsets.get(key) and not self.reported:
            session.offsets[key] -= 1
            return super().poll(key, session) | {"damage": "delivered an entry twice"}
        return super().poll(key, session)


class DivergentBackup(Witness):
    """A restarted backup returns all entries of the log, but the first two in another order."""

    def on_restart(self) -> None:
        self.report("swaps the first two entries in every read")

    def respond(self, request: Message, session: Session) -> Message:
        response = super().respond(request, session)
        if self.restarted and request["f"] == "read" and response["type"] == "ok":
            response["value"][:2] = reversed(response["value"][:2])
        return response


class GossipSkipsOne(Witness, GossipStore):
    """A restarted member never accepts one of the elements that it missed."""

    skipped: Entry | None = None

    def merge(self, entry: Entry) -> None:
        if self.restarted and self.skipped is None:
            self.skipped = entry
            self.report(f"never merges {entry}")
        if entry != self.skipped:
            super().merge(entry)
