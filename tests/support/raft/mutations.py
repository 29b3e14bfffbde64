"""Mutations of Raft. Each replaces one rule, and the random schedules must catch it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.mutations import MUTATIONS as REGISTRY
from chaos.simulation.mutations import resolve_target
from raft.core import quorum
from raft.core.confchange import halves
from raft.core.election import Elections
from raft.core.events import Apply, Role, TakeChunk
from raft.core.log import HASH_START, Log, Unstable
from raft.core.progress import Progress
from raft.core.quorum import Halves
from raft.core.reads import Reads
from raft.core.replication import Replication
from raft.core.snapshot_sender import snapshot_header
from raft.core.state import State
from raft.messages import Configuration, Entry, SnapshotChunk, SnapshotHeader
from raft.node.state_machine import Snapshotter
from raft.node.workers import WriteQueue
from raft.storage.segments import segment_name
from raft.storage.snapshot_files import SnapshotStore


def from_registry(name: str) -> Callable[[pytest.MonkeyPatch], None]:
    """Return a mutation from `chaos.simulation.mutations`, which simulated clusters also run with."""

    def apply(patch: pytest.MonkeyPatch) -> None:
        owner, function = resolve_target(REGISTRY[name])
        patch.setattr(owner, function, REGISTRY[name].replacement)

    apply.__name__ = name.replace("-", "_")
    return apply


double_vote = from_registry("double-vote")
vote_not_persisted = from_registry("vote-not-persisted")
commit_of_an_earlier_term = from_registry("commit-earlier-term-by-count")
acknowledgement_before_the_write = from_registry("ack-before-sync")
snapshot_without_its_configuration = from_registry("snapshot-without-configuration")
wiped_replica_keeps_its_id = from_registry("wiped-replica-votes")


def own_write_counted_at_once(patch: pytest.MonkeyPatch) -> None:
    """The leader counts its own copy of an entry before the copy is durable."""
    original = Unstable.begin

    def begin(self: Unstable, last_index: int, with_hard_state: bool, now_ns: int) -> int:
        self.index = last_index
        return original(self, last_index, with_hard_state, now_ns)

    patch.setattr(Unstable, "begin", begin)


def write_queue_holds_nothing(patch: pytest.MonkeyPatch) -> None:
    """The write queue sends every message at once."""
    patch.setattr(WriteQueue, "hold", lambda self, effect: False)


def write_queue_releases_early(patch: pytest.MonkeyPatch) -> None:
    """The write queue treats the completion of one write as the completion of all queued writes."""
    original = WriteQueue.written
    patch.setattr(WriteQueue, "written", lambda self, write: original(self, self._issued))


def overwritten_suffix_still_counts(patch: pytest.MonkeyPatch) -> None:
    """The ABA race: the completion of an overwritten write counts for the entries that replaced it."""

    def completed(self: Unstable, number: int, last_term: int, last_index: int, log: Log) -> None:
        while self._inflight and self._inflight[0].number <= number:
            self._hard_state_writes -= self._inflight.popleft().with_hard_state
        self._refresh()
        self.index = max(self.index, min(last_index, log.last_index))

    patch.setattr(Unstable, "completed", completed)
    patch.setattr(Unstable, "overwritten", lambda self, from_index: None)


def no_log_matching_check(patch: pytest.MonkeyPatch) -> None:
    """A follower appends entries without checking the term of the previous entry."""

    def matches(self: Log, index: int, term: int) -> bool:
        return index <= self.last_index

    patch.setattr(Log, "matches", matches)


def truncation_by_any_message(patch: pytest.MonkeyPatch) -> None:
    """A follower truncates its log at every Append, even a stale one."""

    def take(state: State, entries: tuple[Entry, ...]) -> None:
        first = entries[0].index
        if state.commit_index < first <= state.log.last_index:
            state.truncate(first)
        state.append([entry for entry in entries if entry.index > state.log.last_index])

    patch.setattr("raft.core.follower._append_entries", take)


def votes_for_a_shorter_log(patch: pytest.MonkeyPatch) -> None:
    """Voters skip the election restriction of §5.4.1."""
    patch.setattr(Elections, "_is_up_to_date", lambda self, last_term, last_index: True)


def read_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader answers reads without confirming its leadership."""
    original = Reads._release

    def release(self: Reads) -> None:
        for progress in self._state.progress.values():
            progress.sequence_acked = self._replication.sequence
        original(self)

    patch.setattr(Reads, "_release", release)


def read_before_the_own_term_commits(patch: pytest.MonkeyPatch) -> None:
    """A new leader answers reads before it has committed an entry in its own term."""
    patch.setattr(Reads, "_committed_in_term", lambda self: True)


def rejections_ignored(patch: pytest.MonkeyPatch) -> None:
    """A leader ignores rejections, so it never finds the last entry that matches a follower's log."""
    patch.setattr(Progress, "is_stale_rejection", lambda self, prev_index: True)


def entries_applied_twice(patch: pytest.MonkeyPatch) -> None:
    """A leader applies the last committed entry again when the commit index rises."""
    original = Replication.advance_commit

    def advance_commit(self: Replication) -> None:
        before = self._state.commit_index
        original(self)
        if self._state.commit_index > before > 0:
            self._state.effects.append(Apply(self._state.log.slice(before, before)))

    patch.setattr(Replication, "advance_commit", advance_commit)


def joint_quorum_counted_as_a_union(patch: pytest.MonkeyPatch) -> None:
    """A joint configuration needs only a majority of the union of its halves."""

    def union(halves: Halves) -> Halves:
        return (tuple(dict.fromkeys(voter for half in halves for voter in half)),)

    original = quorum.jointly_agreed, quorum.jointly_won, quorum.jointly_lost
    for name, function in zip(("jointly_agreed", "jointly_won", "jointly_lost"), original, strict=True):
        for module in ("raft.core.replication", "raft.core.election", "raft.core.reads"):
            patch.setattr(f"{module}.{name}", partial(_with, function, union), raising=False)


def _with(function: Callable[..., Any], change: Callable[[Halves], Halves], halves: Halves, values: Any) -> Any:
    return function(change(halves), values)


def learner_counted(patch: pytest.MonkeyPatch) -> None:
    """Learners count toward the quorum."""

    def counted(configuration: Configuration) -> Halves:
        learners = tuple(configuration.learners.values())
        return tuple((*half, *learners) for half in halves(configuration))

    patch.setattr("raft.core.state.halves", counted)


def sync_left_out(patch: pytest.MonkeyPatch) -> None:
    """The disk reports a sync before the data is durable."""
    from chaos.simulation.os.disk import FaultyDisk

    original = FaultyDisk.__init__

    def init(self: FaultyDisk, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **{**kwargs, "lying": True})

    patch.setattr(FaultyDisk, "__init__", init)


def _header(patch: pytest.MonkeyPatch, **changed: Any) -> None:
    original = snapshot_header

    def broken(state: State, index: int) -> SnapshotHeader:
        header = original(state, index)
        return replace(header, **{name: change(header) for name, change in changed.items()})

    patch.setattr("raft.core.core.snapshot_header", broken)


def snapshot_without_its_hash(patch: pytest.MonkeyPatch) -> None:
    """A snapshot omits the prefix hash of the log that it covers."""
    _header(patch, base=lambda header: replace(header.base, prefix_hash=HASH_START))


def log_cut_before_the_snapshot_is_durable(patch: pytest.MonkeyPatch) -> None:
    """Log segments are deleted as soon as a snapshot of them starts."""
    original = Snapshotter.maybe_snapshot

    def consider(self: Snapshotter) -> None:
        before = self._frozen
        original(self)
        if before is None and self._frozen is not None:
            while (number := self._store._pop_obsolete_segment(self._applier.index)) is not None:
                self._store._disk.remove(segment_name(number))
            self._store._disk.sync_directory()

    patch.setattr(Snapshotter, "maybe_snapshot", consider)


def _without_assertions(patch: pytest.MonkeyPatch) -> None:
    """Bypass the preconditions of `State.replace_log`."""
    original = State.replace_log

    def replace_log(self: State, snapshot: Any) -> None:
        self.commit_index = 0
        matches, self.log.matches = self.log.matches, lambda index, term: False  # type: ignore[method-assign]
        original(self, snapshot)
        self.log.matches = matches  # type: ignore[method-assign]

    patch.setattr(State, "replace_log", replace_log)


def old_snapshot_installed(patch: pytest.MonkeyPatch) -> None:
    """A snapshot is installed even if the replica has already committed past it."""
    _without_assertions(patch)
    patch.setattr("raft.core.follower._commit_if_present", lambda state, index, term: False)


def chunk_at_wrong_offset(patch: pytest.MonkeyPatch) -> None:
    """A duplicate chunk is written as the next chunk."""
    original = SnapshotStore.write_chunk

    def take(self: SnapshotStore, chunk: SnapshotChunk) -> Any:
        if self._incoming is not None and self._incoming.snapshot == chunk.snapshot and chunk.data:
            rest = chunk.snapshot.size_bytes - self._incoming.offset
            chunk = SnapshotChunk(chunk.term, chunk.snapshot, self._incoming.offset, chunk.data[:rest])
        return original(self, chunk)

    patch.setattr(SnapshotStore, "write_chunk", take)


def chunk_from_deposed_leader(patch: pytest.MonkeyPatch) -> None:
    """A replica follows the sender of any snapshot chunk, whatever the term."""

    def on_chunk(state: State, sender: str, chunk: SnapshotChunk) -> None:
        state.become(Role.FOLLOWER, sender, "it sends a snapshot")
        state.effects.append(TakeChunk(chunk))

    patch.setattr("raft.core.core.on_chunk", on_chunk)


#: For each mutation, the invariants that may catch it.
MUTATIONS: dict[Callable[[pytest.MonkeyPatch], None], tuple[str, ...]] = {
    double_vote: ("one-vote", "election-safety", "vote-persistence"),
    vote_not_persisted: ("one-vote", "election-safety", "vote-persistence", "disk-durability"),
    commit_of_an_earlier_term: ("commit-own-term", "leader-completeness", "state-machine-safety"),
    acknowledgement_before_the_write: ("acknowledged-durably", "term-persistence", "vote-persistence"),
    write_queue_holds_nothing: ("acknowledged-durably", "term-persistence", "vote-persistence"),
    write_queue_releases_early: ("acknowledged-durably", "term-persistence", "vote-persistence"),
    own_write_counted_at_once: ("commit-by-quorum", "acknowledged-durably"),
    overwritten_suffix_still_counts: ("commit-by-quorum", "acknowledged-durably"),
    no_log_matching_check: ("log-matching", "commit-by-quorum", "acknowledged-durably"),
    truncation_by_any_message: ("leader-completeness", "acknowledged-durably", "commit-by-quorum"),
    votes_for_a_shorter_log: ("leader-completeness", "state-machine-safety"),
    read_without_a_round: ("read-linearizable",),
    read_before_the_own_term_commits: ("read-linearizable",),
    rejections_ignored: ("liveness",),
    entries_applied_twice: ("apply-order",),
    sync_left_out: ("disk-durability",),
    snapshot_without_its_hash: ("snapshot-prefix", "disk-durability"),
    snapshot_without_its_configuration: ("snapshot-configuration",),
    log_cut_before_the_snapshot_is_durable: ("disk-durability",),
    old_snapshot_installed: ("commit-monotonic",),
    chunk_at_wrong_offset: ("snapshot-intact",),
    chunk_from_deposed_leader: ("election-safety",),
    wiped_replica_keeps_its_id: ("term-persistence",),
    joint_quorum_counted_as_a_union: ("commit-by-quorum", "leader-completeness", "election-safety"),
    learner_counted: ("commit-by-quorum", "leader-completeness"),
}
