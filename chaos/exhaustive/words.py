from __future__ import annotations

from raft.messages import (
    COMMAND,
    CONFIGURATION,
    Admission,
    Append,
    AppendReply,
    DigestReport,
    Entry,
    BootstrapEntry,
    BootstrapResponse,
    BootstrapRequest,
    JoinRequest,
    Message,
    ReadIndexResponse,
    ReadIndexRequest,
    RefetchRequest,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)


def describe_message(message: Message) -> str:
    """Describe a message in one line, for counterexamples and transcripts. Positions are `index@term`."""
    match message:
        case VoteRequest(term=term, last_index=index, last_term=last, pre=pre, transfer=transfer):
            kind = "pre-vote" if pre else "vote"
            return f"{kind} request, term {term}, log ends {index}@{last}{', for a transfer' if transfer else ''}"
        case VoteReply(term=term, granted=granted, pre=pre):
            return f"{'pre-vote' if pre else 'vote'} {'granted' if granted else 'rejected'}, term {term}"
        case Append():
            entries = " ".join([describe_entry(entry) for entry in message.entries]) or "no entries"
            previous = f"after {message.prev_index}@{message.prev_term}"
            return f"append, term {message.term}, {previous}, commit {message.commit_index}: {entries}"
        case AppendReply(accepted=True):
            return f"accepted, term {message.term}, up to {message.match_index}"
        case AppendReply():
            where = f"{message.hint_index}@{message.hint_term}" if message.hint_term else f"{message.hint_index}"
            return f"rejected, term {message.term}, after {message.match_index}, hint {where}"
        case SnapshotChunk(term=term, snapshot=snapshot, offset=offset, data=data):
            what = f"{len(data)} bytes from {offset}" if data else "probe"
            return f"snapshot {snapshot.index}@{snapshot.term}, term {term}, {what}"
        case SnapshotReply(term=term, snapshot=snapshot, offset=offset):
            return f"snapshot {snapshot.index}@{snapshot.term}, term {term}, continue from {offset}"
        case _:
            return _describe_other_message(message)


def _describe_other_message(message: Message) -> str:
    match message:
        case BootstrapRequest(store_id=store):
            return f"bootstrap request, store {short_store_id(store)}"
        case BootstrapResponse(store_id=store, empty=empty):
            return f"bootstrap response, store {short_store_id(store)} is {'empty' if empty else 'not empty'}"
        case BootstrapEntry(entry=entry):
            return f"bootstrap entry: {describe_entry(entry)}"
        case JoinRequest(store_id=store):
            return f"join request, store {short_store_id(store)}"
        case Admission(store_id=store):
            return f"admission of store {short_store_id(store)}"
        case TimeoutNow(term=term, released=released):
            return f"timeout now, term {term}{', lease released' if released else ''}"
        case ReadIndexRequest(term=term):
            return f"read index request, term {term}"
        case ReadIndexResponse(term=term, index=index):
            return f"read index {index}, term {term}"
        case DigestReport(index=index, digest=digest, wants_reply=wants_reply):
            return f"digest at {index} is {digest}{', reply requested' if wants_reply else ''}"
        case RefetchRequest(term=term, after=after):
            return f"refetch request, snapshot after {after}, term {term}"
    raise AssertionError(f"no description for message: {message}")


def describe_entry(entry: Entry) -> str:
    """Describe an entry as `index@term` and its content."""
    if entry.kind == CONFIGURATION:
        return f"{entry.index}@{entry.term} configuration"
    data = entry.data.decode(errors="replace") if entry.kind == COMMAND else "no-op"
    return f"{entry.index}@{entry.term} {data}"


def short_store_id(store: str) -> str:
    """Return a store id without its leading zeros."""
    return store.lstrip("0") or "0"
