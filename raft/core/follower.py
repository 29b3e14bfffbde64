"""The follower's side of replication: handle AppendEntries (§5.3) and InstallSnapshot (§7).

Invariants:
- Log Matching: an Append is accepted only if the preceding entry matches.
- Entries are truncated only on a real conflict, never because a message is old or short, and never once committed.
- An old snapshot never rolls back committed entries.
- A log that contains a snapshot's last entry keeps all its entries, because it may have acknowledged them (§7).
"""

from __future__ import annotations

from cluster.errors import ProtocolViolation
from cluster.serialization.decoding import DECODE_ERRORS
from raft.core.consistency import needs_refetch, restore_refetched
from raft.core.events import ChunkTaken, Reverted, Role, SnapshotReceived, TakeChunk
from raft.core.replication import commit
from raft.core.state import State
from raft.messages import (
    CONFIGURATION,
    NO_REPLY,
    Append,
    AppendReply,
    Entry,
    Lag,
    LogCheck,
    SnapshotChunk,
    SnapshotReply,
    Space,
    decode_configuration,
)


def check_append(message: Append) -> None:
    """Raise ProtocolViolation if the Append is malformed. Called before any state changes."""
    entries = message.entries
    if message.term < 1 or message.prev_term > message.term:
        raise ProtocolViolation("an Append with invalid terms", term=message.term, prev_term=message.prev_term)
    if not entries:
        return
    first = message.prev_index + 1
    if [entry.index for entry in entries] != list(range(first, first + len(entries))):
        raise ProtocolViolation("an Append whose indexes have gaps", first=first, count=len(entries))
    terms = [entry.term for entry in entries]
    if terms[0] < message.prev_term or terms[-1] > message.term or terms != sorted(terms):
        raise ProtocolViolation("an Append whose entry terms decrease or exceed its term", first=first)
    if first == 1 and entries[0].kind != CONFIGURATION:
        raise ProtocolViolation("an Append whose entry 1 is not a configuration", first=first)
    for entry in [entry for entry in entries if entry.kind == CONFIGURATION]:
        try:
            decode_configuration(entry.data)
        except DECODE_ERRORS as error:
            raise ProtocolViolation(f"an Append with an undecodable configuration: {error}", first=first) from None


def on_append(state: State, sender: str, message: Append) -> None:
    """Handle an Append from the current or an earlier term. The caller has already adopted any later term."""
    if message.term < state.term:
        # tells a deposed leader the new term
        state.send(sender, _rejection(state, message, 0, state.log.last_index + 1))
        return
    follow(state, sender, message.term)
    state.catch_up_index = max(min(state.catch_up_index, state.log.last_index), message.commit_index)
    state.leader_commit_index = message.commit_index
    if message.prev_index < state.log.base_index:
        message = _trim_compacted(state, message)
    if not state.log.matches(message.prev_index, message.prev_term):
        if state.catching_up:  # it has been away, so the entries that it lacks are overdue already
            state.lag_timer.is_lagging = True
        state.send(sender, _conflict_reply(state, message))
        return
    last = message.prev_index + len(message.entries)
    if message.entries:
        _append_entries(state, message.entries)
        match = last
    else:
        match = min(last, state.unstable.index)
    # Entries are acknowledged only once they are durable. A heartbeat is answered at once with what is already durable,
    # so that a slow disk does not look like a lost follower.
    if message.sequence != NO_REPLY:
        reply = AppendReply(state.term, True, match, 0, 0, message.sequence, *_status_fields(state, message))
        state.send(sender, reply, after_persist=match > state.unstable.index)
    if min(message.commit_index, last) > state.commit_index:
        commit(state, min(message.commit_index, last))


def follow(state: State, sender: str, term: int) -> None:
    """Record contact from the current term's leader (§5.2). Raises ProtocolViolation for a second leader."""
    if state.is_leader or state.leader not in (None, sender):
        raise ProtocolViolation("a second leader in one term", term=term, sender=sender, leader=state.leader)
    if state.role is not Role.FOLLOWER or state.leader is None:
        state.become(Role.FOLLOWER, sender, f"{sender} leads this term")
    state.on_leader_contact(sender)


def _trim_compacted(state: State, message: Append) -> Append:
    """Return the Append without the entries that are compacted here. They are committed, so they match (§7)."""
    base = state.log.base
    last = message.prev_index + len(message.entries)
    if (
        last >= base.index > message.prev_index
        and message.entries[base.index - message.prev_index - 1].term != base.term
    ):
        raise ProtocolViolation("an Append that contradicts a committed entry", index=base.index)
    entries = message.entries[base.index - message.prev_index :]
    return Append(message.term, base.index, base.term, message.commit_index, message.sequence, entries, message.sent_ns)


def _append_entries(state: State, entries: tuple[Entry, ...]) -> None:
    """Append the new entries, truncating the local log only from the first real conflict."""
    log = state.log
    end = entries[-1]
    if entries[0].index > log.last_index:
        state.append(entries)
        return
    if log.matches(end.index, end.term):
        return  # a duplicate: by Log Matching the log has all of these entries
    offset = 0
    while offset < len(entries) and log.matches(entries[offset].index, entries[offset].term):
        offset += 1
    conflict = entries[offset].index
    if conflict <= state.commit_index:
        raise ProtocolViolation("an Append that contradicts a committed entry", index=conflict)
    if conflict <= log.last_index:
        state.truncate(conflict)
    state.append(entries[offset:])


def _conflict_reply(state: State, message: Append) -> AppendReply:
    """Return a rejection whose hint is the first index of the conflicting term, or the end of the log (§5.3)."""
    log = state.log
    if message.prev_index > log.last_index:
        return _rejection(state, message, 0, log.last_index + 1)
    term = log.term_at(message.prev_index)
    return _rejection(state, message, term, log.first_index_of_term(message.prev_index))


def _rejection(state: State, message: Append, hint_term: int, hint_index: int) -> AppendReply:
    status = _status_fields(state, message)
    return AppendReply(state.term, False, message.prev_index, hint_term, hint_index, message.sequence, *status)


def _status_fields(state: State, message: Append) -> tuple[int, int, int, Space, bool, Lag, int]:
    """Return the last fields of a reply: echoed send time, election timeout, write latency and condition."""
    timing = (message.sent_ns, state.timeout_ns, state.write_ns) if message.sent_ns else (0, 0, 0)
    return *timing, state.space, state.catching_up, state.lag, state.write_delay_ns if message.sent_ns else 0


def on_log_check(state: State, sender: str, check: LogCheck) -> None:
    """Give up this store if it lacks an entry that it acknowledged. It may have forgotten votes too.

    The check was sent after the acknowledgement, and only a later leader can overwrite that entry. So within one term,
    no delay or reordering explains its absence.
    """
    log = state.log
    if check.term != state.term or check.store_id != state.config.store_id or check.index <= log.base_index:
        return
    if check.index > log.last_index or check.entry_term not in (0, log.term_at(check.index)):
        state.reverted = True
        state.effects.append(Reverted(sender, check.index))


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
        state.lag_timer.is_lagging = True  # however steadily the chunks arrive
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
        reply = AppendReply(
            state.term, True, index, 0, 0, 0, space=state.space, catching_up=state.catching_up, lag=state.lag
        )
        state.send(state.leader, reply, after_persist=index > state.unstable.index)
