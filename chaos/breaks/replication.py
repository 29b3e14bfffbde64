from __future__ import annotations

from msgspec.structs import replace

from raft.configuration import halves
from raft.core import Core
from raft.effects import Send
from raft.follower import on_append
from raft.messages import Append, AppendReply, Configuration, Message, SnapshotHeader, encode_configuration
from raft.quorum import Halves, jointly_agreed
from raft.replication import Replication, commit
from raft.state import State
from raft.store.segments import Segment

_send = State.send
_halves = halves
_describe = Core.describe_snapshot
_on_append = on_append


def commit_any_term(self: Replication) -> None:
    """`commit-earlier-term-by-count`: commit entries of earlier terms by counting replicas (Figure 8)."""
    state = self._state
    held = {progress.store: progress.match for progress in state.progress.values()}
    held[state.config.store_id] = state.unstable.index
    index = jointly_agreed(state.halves, held)
    if index > state.commit_index:
        commit(state, index)
        self.commit_deadline_ns = min(self.commit_deadline_ns, state.now_ns + state.config.heartbeat_interval_ns // 4)


def send_before_sync(self: State, to: str, message: Message, *, after_persist: bool = False) -> None:
    """`ack-before-sync`: send messages without waiting for the disk."""
    _send(self, to, message, after_persist=after_persist)
    self.effects[-1] = Send(to, message, after_persist=False)


def on_append_committing_all(state: State, sender: str, message: Append) -> None:
    """`commit-beyond-match`: a follower commits entries beyond those that the Append verified."""
    _on_append(state, sender, message)
    index = min(message.commit_index, state.log.last_index)
    if state.log.matches(message.prev_index, message.prev_term) and index > state.commit_index:
        commit(state, index)


def assume_torn(data: bytes, offset: int, segment: Segment, sequence: int) -> None:
    """`corruption-cut-as-torn`: treat any corruption as a torn last write and truncate the log there."""


def conflict_without_hint(state: State, message: Append) -> AppendReply:
    """`lost-conflict-hint`: omit the conflicting term, so that the leader backs up one entry at a time."""
    return AppendReply(state.term, False, message.prev_index, 0, message.prev_index, message.sequence)


def describe_without_voters(self: Core, index: int) -> SnapshotHeader:
    """`snapshot-without-configuration`: leave the real voters out of the snapshot."""
    header = _describe(self, index)
    configuration = self.configuration
    assert configuration is not None, "a replica that applied entries has a configuration"
    placeholder = Configuration(configuration.cluster_id, configuration.generation, {"n0": "0" * 32})
    return replace(header, configuration=encode_configuration(placeholder))


def incoming_half(configuration: Configuration) -> Halves:
    """`wrong-joint-quorum`: require only a majority of the new voters in a joint configuration."""
    return _halves(configuration)[:1]
