from __future__ import annotations

from raft.effects import Role, TakeChunk
from raft.errors import ProtocolViolation
from raft.events import ChunkTaken, SnapshotReceived
from raft.follower import follow
from raft.messages import AppendReply, SnapshotChunk, SnapshotReply
from raft.refetch import restore_refetched, needs_refetch
from raft.replication import commit
from raft.state import State


def check_chunk(chunk: SnapshotChunk) -> None:
    """Raise ProtocolViolation if the chunk is malformed. Called before any state changes."""
    snapshot = chunk.snapshot
    if chunk.term < 1 or snapshot.index < 1 or not 1 <= snapshot.term <= chunk.term:
        raise ProtocolViolation("a snapshot with an invalid index or term", index=snapshot.index, term=snapshot.term)
    if chunk.offset + len(chunk.data) > snapshot.size_bytes:
        raise ProtocolViolation("a chunk past the end of its snapshot", offset=chunk.offset)


def on_chunk(state: State, sender: str, chunk: SnapshotChunk) -> None:
    """Handle a chunk from the current or an earlier term. The caller has already adopted any later term."""
    if chunk.term < state.term:
        state.send(sender, SnapshotReply(state.term, chunk.snapshot, 0))  # tells a deposed leader the new term
        return
    follow(state, sender, chunk.term)
    if needs_refetch(state, chunk.snapshot.index) or not _commit_if_present(
        state, chunk.snapshot.index, chunk.snapshot.term
    ):
        state.effects.append(TakeChunk(chunk))


def on_chunk_taken(state: State, event: ChunkTaken) -> None:
    """Tell the leader which offset to send next."""
    if state.role is Role.FOLLOWER and state.leader is not None:
        state.send(state.leader, SnapshotReply(state.term, event.snapshot, event.offset))


def on_snapshot_received(state: State, event: SnapshotReceived) -> bool:
    """Install a fully received snapshot if it is still needed, and return whether it replaced the state.

    The snapshot covers only committed entries, so it is valid even if the leader has changed.
    """
    snapshot = event.snapshot
    if restore_refetched(state, snapshot):
        return True
    if _commit_if_present(state, snapshot.index, snapshot.term):
        return False
    assert not state.is_leader, "a leader holds every committed entry (Leader Completeness)"
    state.become(Role.FOLLOWER, state.leader if state.role is Role.FOLLOWER else None, "a snapshot was installed")
    state.replace_log(snapshot)
    _acknowledge(state, snapshot.index)
    return True


def _commit_if_present(state: State, index: int, term: int) -> bool:
    """If the log already contains the snapshot's last entry, commit and acknowledge it and return True."""
    if index > state.commit_index:
        if not state.log.matches(index, term):
            return False
        commit(state, index)
    _acknowledge(state, state.commit_index)
    return True


def _acknowledge(state: State, index: int) -> None:
    """Acknowledge the committed `index`. By Leader Completeness, the leader's log matches up to there."""
    if state.role is Role.FOLLOWER and state.leader is not None:
        reply = AppendReply(state.term, True, index, 0, 0, 0)
        state.send(state.leader, reply, after_persist=index > state.unstable.index)
