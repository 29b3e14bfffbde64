"""Raft telemetry: trace events, counters for metrics, and the status report."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from msgspec import Struct

from cluster.errors import ProtocolViolation
from cluster.telemetry.histogram import LONG_BOUNDS_NS, Histogram
from cluster.trace_codes import NoteCode
from raft.core.core import Core
from raft.core.events import (
    Appended,
    Committed,
    Diverged,
    Installed,
    ProposalAppended,
    Reconfigured,
    Role,
    RoleChanged,
    SlowDisks,
    Split,
    TimeoutChanged,
    TimeoutKind,
    VoteCast,
)
from raft.messages import Configuration, Entry, Message, Snapshot, Space
from raft.node.workers import WriteResult
from raft.protocols import Observer

SLOW_NS = 20_000_000
"""Writes slower than this get their own trace event."""

LEARNER = "learner"
"""The role shown to users for a follower that cannot vote yet."""
OBSERVER = "observer"


class Counters:
    """A driver's counters, written only on the event loop and read when metrics are scraped.

    Attributes:
        writes, written_bytes: Latency and total size of log writes.
        commits: On the leader, from appending a batch of proposals until it is committed.
        applies: How long applying a batch of entries took.
        leaderless: For each election won, how long this replica had known no leader.
        turns: How long each driver turn blocked the event loop.
        steps: Events passed to the core.
        received, received_dropped: Messages processed, and messages dropped as invalid or because the inbox was full.
        snapshots, installed: Snapshots written locally, and installed from a leader.
        chunks_taken: Snapshot chunks received.
        lease_reads: Reads served by lease.
        applied: Entries applied.
        elections: Elections won.
    """

    def __init__(self) -> None:
        self.writes = Histogram()
        self.commits = Histogram(LONG_BOUNDS_NS)
        self.applies = Histogram()
        self.leaderless = Histogram(LONG_BOUNDS_NS)
        self.turns = Histogram()
        self.snapshots = 0
        self.installed = 0
        self.chunks_taken = 0
        self.written_bytes = 0
        self.steps = 0
        self.received = 0
        self.received_dropped = 0
        self.lease_reads = 0
        self.applied = 0
        self.elections = 0


def hex_hash(value: int) -> str:
    """Format a prefix hash as 16 hex digits."""
    return f"{value:016x}"


_SPACE_NOTES = {
    Space.OK: "the disk has space again",
    Space.LOW: "the disk is full; the log continues in preallocated space",
    Space.NONE: "the disk is full; no entries can be appended",
}


class Tracer:
    """Turn one replica's effects into trace events."""

    def __init__(self, observer: Observer, core: Core) -> None:
        self._emit = observer.emit
        self._core = core
        self._reported = (0, 0, 0)

    def recovered(self) -> None:
        """Trace the term, vote, log and configuration loaded at startup."""
        core, config = self._core, self._core.config
        self._emit(
            "store",
            id=config.store_id,
            term=core.term,
            candidate=core.voted_for,
            index=core.last_index,
            election_ms=config.election_timeout_ns // 1_000_000,
        )
        if core.last_index:
            self._recovered_log()
        if core.configuration is not None:
            self.configuration(Reconfigured(core.configuration_index, core.configuration))

    def _recovered_log(self) -> None:
        """Trace the recovered log and the index of its snapshot, if any."""
        log, last = self._core.log, self._core.last_index
        marks = dict(log.sample_hashes(min(log.first_index, last), last))
        snapshot_field: dict[str, int] = {}
        if self._core.snapshot is not None:
            snapshot_field["snapshot"] = index = self._core.snapshot.index
            marks[index] = log.hash_at(index)
        self._emit(
            "append",
            term=self._core.term,
            first=min(log.first_index, last),
            index=last,
            last_term=log.last_term,
            ph=hex_hash(log.hash_at(last)),
            marks=_hexes(sorted(marks.items())),
            recovered=True,
            **snapshot_field,
        )

    def installed(self, effect: Installed) -> None:
        """Trace that a snapshot from the leader durably replaced the log."""
        base = effect.base
        ph = hex_hash(base.prefix_hash)
        self._emit(
            "append",
            term=effect.term,
            first=base.index,
            index=base.index,
            last_term=base.term,
            ph=ph,
            marks=[(base.index, ph)],
            recovered=True,
            snapshot=base.index,
        )

    def snapshot(self, operation: str, snapshot: Snapshot, duration_ns: int) -> None:
        """Trace that a snapshot was written or restored."""
        self._emit(
            "disk",
            op=operation,
            index=snapshot.index,
            ph=hex_hash(snapshot.header.base.prefix_hash),
            bytes=snapshot.size_bytes,
            us=duration_ns // 1000,
        )

    def note(self, text: str) -> None:
        """Trace a human-readable note."""
        self._emit("note", text=text)

    def proposed(self, effect: ProposalAppended) -> None:
        """Trace which entry a labelled proposal became. The entry is not durable yet."""
        self._emit("proposal", do="append", id=effect.label, term=effect.term, index=effect.index)

    def appended(self, effect: Appended) -> None:
        """Trace that entries became durable."""
        self._range("append", effect.term, effect.first, effect.last, effect.hashes)

    def committed(self, effect: Committed) -> None:
        """Trace that the commit index advanced."""
        self._range("commit", effect.term, effect.first, effect.last, effect.hashes)

    def applied(self, entries: Sequence[Entry]) -> None:
        """Trace that entries were applied."""
        last = entries[-1].index
        self._emit("apply", first=entries[0].index, index=last, ph=hex_hash(self._core.log.hash_at(last)))

    def rebuilt(self, index: int) -> None:
        """Trace that an unusable state was replaced by one that covers the log up to `index`."""
        self._emit("disk", op="state-rebuild", index=index, ph=hex_hash(self._core.log.hash_at(index)), bytes=0, us=0)

    def digest(self, index: int, digest: str) -> None:
        """Trace the state digest at `index`."""
        self._emit("digest", index=index, digest=digest)

    def diverged(self, effect: Diverged) -> None:
        """Trace that the local state differs from the majority's."""
        text = f"the state at {effect.index} has digest {effect.digest}, a majority has {effect.agreed}"
        self._emit("note", text=f"{text}: discarding it and fetching it from the leader", index=effect.index)

    def split(self, effect: Split) -> None:
        """Trace the start or end of a split with no majority."""
        details = ", ".join(f"{name} {digest}" for name, digest in effect.digests)
        text = (
            f"no majority has the same state at {effect.index} ({details}): writes are halted"
            if details
            else "writes have resumed"
        )
        self._emit("note", text=text, index=effect.index)

    def role(self, effect: RoleChanged) -> None:
        """Trace a change of role, term or known leader."""
        self._emit(
            "role", role=effect.role.value, term=effect.term, leader=effect.leader, why=effect.why, cause=effect.cause
        )

    def transfer_requested(self, why: str) -> None:
        """Trace why this leader is about to transfer its leadership."""
        self._emit("note", code=NoteCode.TRANSFER_REQUESTED, text=f"transferring leadership: {why}", why=why)

    def timeout(self, effect: TimeoutChanged) -> None:
        """Trace a change of an adaptive timeout."""
        ms = effect.timeout_ns // 1_000_000
        what = "election timeout" if effect.kind is TimeoutKind.ELECTION else "disk write timeout"
        self._emit("note", text=f"{what} {ms} ms: {effect.why}", waits=effect.kind.value, timeout_ms=ms, why=effect.why)

    def slow_disks(self, effect: SlowDisks) -> None:
        """Trace a change in the set of slow disks."""
        details = describe_slow_disks(effect.disks)
        text = f"{details}; the fastest takes {effect.best_ns / 1e6:.1f} ms" if details else "no disk is slow"
        self._emit("note", code=NoteCode.SLOW_DISKS_CHANGED, text=text, slow_disks=[name for name, _ in effect.disks])

    def space(self, space: Space) -> None:
        """Trace a change of the room on the local disk."""
        self._emit("note", text=_SPACE_NOTES[space], space=space.name.lower())

    def configuration(self, effect: Reconfigured) -> None:
        """Trace that a new configuration took effect."""
        members = effect.configuration
        details = (
            {}
            if members is None
            else {
                "voters": members.voters,
                "outgoing": members.outgoing,
                "learners": members.learners,
                "lease_ms": members.lease_ns // 1_000_000,
            }
        )
        self._emit(
            "note",
            text=f"configuration {effect.index}: {describe_configuration(members)}",
            index=effect.index,
            **details,
        )

    def vote(self, effect: VoteCast) -> None:
        """Trace that a vote became durable."""
        self._emit("vote", term=effect.term, candidate=effect.candidate, why=effect.why, log=effect.log)

    def violation(self, sender: str, message: Message, violation: ProtocolViolation) -> None:
        """Trace that an invalid message was dropped."""
        self._emit("drop", fr=sender, type=type(message).__name__, why=f"protocol-violation: {violation.message}")

    def disk(self, written: WriteResult) -> None:
        """Trace a write if it was slow or failed."""
        if written.error is None and written.duration_ns < SLOW_NS:
            return
        fields = {"op": "append", "bytes": written.size_bytes, "us": written.duration_ns // 1000}
        if written.error is not None:
            self._emit("disk", **fields, err=str(written.error))
        else:
            self._emit("disk", **fields)

    def disk_totals(self, counters: Counters) -> None:
        """Trace the totals of the writes since the last call, if there were any."""
        writes = counters.writes
        now = (writes.count, counters.written_bytes, writes.total_ns)
        count, size, duration_ns = (new - old for new, old in zip(now, self._reported, strict=True))
        if count:
            self._reported = now
            self._emit("disk", op="total", count=count, bytes=size, us=duration_ns // 1000)

    def _range(self, kind: str, term: int, first: int, last: int, marks: tuple[tuple[int, int], ...]) -> None:
        assert marks, "a range is marked"
        assert marks[-1][0] == last, "a range is marked at its end"
        shown = _hexes(marks)
        self._emit(
            kind,
            term=term,
            first=first,
            index=last,
            last_term=self._core.log.term_at(last),
            ph=shown[-1][1],
            marks=shown,
        )


def describe_slow_disks(disks: tuple[tuple[str, int], ...]) -> str:
    """Describe the slow disks for users, or return "" if there are none."""
    return "; ".join([f"the disk of {name} is slow: writes take up to {ns / 1e6:.0f} ms" for name, ns in disks])


def describe_configuration(configuration: Configuration | None) -> str:
    """Describe the voters and learners for users, with store ids shortened to four digits."""
    if configuration is None:
        return "none"
    parts = [
        f"{what} {' '.join(f'{name}:{store[:4]}' for name, store in sorted(stores.items()))}"
        for what, stores in (
            ("voters", configuration.voters),
            ("and the old voters", configuration.outgoing),
            ("learners", configuration.learners),
        )
        if stores
    ]
    return ", ".join(parts)


def _hexes(marks: Sequence[tuple[int, int]]) -> list[tuple[int, str]]:
    return [(index, f"{value:016x}") for index, value in marks]  # `hex_hash` inlined


class ConsistencyStatus(StrEnum):
    """The result of comparing this replica's state digest with the others'.

    - DIVERGED: The local state is wrong and is being replaced.
    - SPLIT: The voters differ with no majority, so writes are halted.
    """

    OK = "ok"
    DIVERGED = "diverged"
    SPLIT = "split"


class DriverStatus(Struct, frozen=True):
    """A replica's Raft status.

    `cluster_id` and `voters` are empty before bootstrap. `role` is ``learner`` for a follower that cannot vote.
    `outgoing` lists the old voters of a joint configuration. `election_timeout_ms` is the current adaptive value.
    """

    id: str
    role: str
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    last_index: int
    cluster_id: str
    voters: tuple[str, ...]
    outgoing: tuple[str, ...]
    election_timeout_ms: int


def _shown_role(core: Core) -> str:
    if not core.is_learner or core.role is not Role.FOLLOWER:
        return core.role.value
    return OBSERVER if core.configuration and core.id in core.configuration.observers else LEARNER


def status_of(core: Core, applied_index: int) -> DriverStatus:
    """Build the status of a core whose state machine has applied `applied_index`."""
    configuration = core.configuration
    return DriverStatus(
        id=core.id,
        role=_shown_role(core),
        term=core.term,
        leader=core.leader,
        commit_index=core.commit_index,
        applied_index=applied_index,
        last_index=core.last_index,
        cluster_id=configuration.cluster_id if configuration else "",
        voters=tuple(sorted(configuration.voters)) if configuration else (),
        outgoing=tuple(sorted(configuration.outgoing)) if configuration else (),
        election_timeout_ms=core.timeout_ns // 1_000_000,
    )
