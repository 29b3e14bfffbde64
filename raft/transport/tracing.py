"""Trace the traffic with one peer as send, recv, drop and conn events.

Heartbeats and frequent RPCs are sampled. The sender numbers the messages that it traces, and the receiver traces only
numbered messages, so a send without a recv always means a loss. Dropped messages are always traced.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from cluster.telemetry.trace import Tracer
from raft.messages import (
    Admission,
    Append,
    AppendReply,
    BootstrapEntry,
    BootstrapRequest,
    BootstrapResponse,
    DigestReport,
    JoinRequest,
    LogCheck,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    RefetchRequest,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.transport.framing import Call, Failure, Request, Response, counter_in

REFUSED_REPEAT_NS = 5_000_000_000
"""Minimum interval between two trace events for the same dial failure."""

TYPE_NAMES: dict[type, str] = {
    Append: "append",
    AppendReply: "append-reply",
    VoteRequest: "vote-request",
    VoteReply: "vote-reply",
    BootstrapRequest: "bootstrap-request",
    BootstrapResponse: "bootstrap-response",
    BootstrapEntry: "bootstrap",
    JoinRequest: "join-request",
    Admission: "admission",
    SnapshotChunk: "snapshot-chunk",
    SnapshotReply: "snapshot-reply",
    TimeoutNow: "timeout-now",
    DigestReport: "digest-report",
    RefetchRequest: "refetch-request",
    ReadIndexRequest: "read-index",
    ReadIndexResponse: "read-index-reply",
    LogCheck: "log-check",
}


class MessageFields(TypedDict):
    """The trace fields that describe a Raft message."""

    type: str
    term: NotRequired[int]
    index: NotRequired[int]
    accepted: NotRequired[bool]
    pre: NotRequired[bool]
    early: NotRequired[bool]
    granted: NotRequired[bool]
    offset: NotRequired[int]


class CallFields(TypedDict):
    """The trace fields that describe a request, a response or a failure."""

    type: str
    method: NotRequired[str]
    request: NotRequired[int]
    code: NotRequired[str]


def describe(message: Message) -> MessageFields:
    """Return the trace fields of a message: its type, and its term and index if it has them."""
    name = TYPE_NAMES[type(message)]
    if isinstance(message, Append):
        return {"type": name, "term": message.term, "index": message.prev_index + len(message.entries)}
    if isinstance(message, AppendReply):
        return {"type": name, "term": message.term, "index": message.match_index, "accepted": message.accepted}
    if isinstance(message, VoteRequest):
        index = message.last_index
        return {"type": name, "term": message.term, "index": index, "pre": message.pre, "early": message.early}
    if isinstance(message, VoteReply):
        granted = message.granted
        return {"type": name, "term": message.term, "pre": message.pre, "early": message.early, "granted": granted}
    if isinstance(message, TimeoutNow):
        return {"type": name, "term": message.term}
    if isinstance(message, DigestReport):
        return {"type": name, "index": message.index}
    if isinstance(message, RefetchRequest):
        return {"type": name, "term": message.term, "index": message.after}
    if isinstance(message, LogCheck):
        return {"type": name, "term": message.term, "index": message.index}
    if isinstance(message, BootstrapEntry):
        return {"type": name, "term": message.entry.term, "index": message.entry.index}
    if isinstance(message, SnapshotChunk | SnapshotReply):
        return {"type": name, "term": message.term, "index": message.snapshot.index, "offset": message.offset}
    return {"type": name}


class WireTrace:
    """Emits the trace events for one peer."""

    __slots__ = ("_match", "_peer", "_refused_ns", "_refused_why", "_sample_count", "_tracer", "dropped")

    def __init__(self, tracer: Tracer, peer: str) -> None:
        self.dropped = 0
        self._tracer = tracer
        self._peer = peer
        self._sample_count = 0
        self._match = -1
        self._refused_why = ""
        self._refused_ns = 0

    def number(self, message: Message) -> int:
        """Allocate a trace counter for the message, or return 0 if it is not traced."""
        tracer = self._tracer
        if not tracer.enabled or (self._is_heartbeat(message) and not self.sampled()):
            return 0
        return tracer.stamp_number()

    def sent(self, message: Message, counter: int, size_bytes: int, **more: Any) -> None:
        """Trace an outgoing Raft message. Here and below, `more` is ``via``, the relays of a relayed message."""
        self._tracer.emit(
            "send", m=self._tracer.message_id(counter), to=self._peer, bytes=size_bytes, **describe(message), **more
        )

    def received(self, message: Message, message_id: str, size_bytes: int, **more: Any) -> None:
        """Trace an incoming Raft message."""
        self._tracer.emit("recv", m=message_id, fr=self._peer, bytes=size_bytes, **describe(message), **more)

    def drop(self, message: Message, why: str) -> None:
        """Trace a message that was dropped before sending; `why` is ``down``, ``full`` or ``reset``."""
        self.dropped += 1
        if self._tracer.enabled:
            self._tracer.emit("drop", to=self._peer, why=why, **describe(message))

    def sent_call(self, call: Call, size_bytes: int, **more: Any) -> None:
        """Trace an outgoing request or response, if it is sampled."""
        tracer = self._tracer
        counter = counter_of(call)
        if not tracer.enabled or not counter:
            return
        tracer.emit(
            "send", m=tracer.message_id(counter), to=self._peer, bytes=size_bytes, **_describe_call(call), **more
        )

    def received_call(self, call: Call, message_id: str, size_bytes: int, **more: Any) -> None:
        """Trace an incoming request or response."""
        if self._tracer.enabled:
            self._tracer.emit("recv", m=message_id, fr=self._peer, bytes=size_bytes, **_describe_call(call), **more)

    def connection(self, what: str, why: str) -> None:
        """Trace that the link was opened, reset or closed."""
        self._refused_why = ""
        self._tracer.emit("conn", peer=self._peer, what=what, why=why)

    def connection_refused(self, why: str, now_ns: int) -> None:
        """Trace a failed dial, rate-limiting repeats of the same reason."""
        if why == self._refused_why and now_ns - self._refused_ns < REFUSED_REPEAT_NS:
            return
        self._refused_why, self._refused_ns = why, now_ns
        self._tracer.emit("conn", peer=self._peer, what="refused", why=why)

    def _is_heartbeat(self, message: Message) -> bool:
        """Return whether the message is an empty Append, or a successful reply with an unchanged match index."""
        if isinstance(message, Append):
            return not message.entries
        if isinstance(message, AppendReply) and message.accepted:
            advanced = message.match_index != self._match
            self._match = message.match_index
            return not advanced
        return False

    def sampled(self) -> bool:
        """Return True for one in `Tracer.heartbeat_sample` calls, starting with the first."""
        every = self._tracer.heartbeat_sample
        self._sample_count += 1
        return every > 0 and self._sample_count % every == 1 % every


def counter_of(call: Call) -> int:
    """Return the trace counter of a request or response; 0 if it is not traced."""
    if isinstance(call, Request):
        return 0 if call.untraced else counter_in(call.id)
    return call.counter


def _describe_call(call: Call) -> CallFields:
    if isinstance(call, Request):
        return {"type": "request", "method": call.method}
    if isinstance(call, Response):
        return {"type": "answer", "request": counter_in(call.id)}
    assert isinstance(call, Failure), "a call is a request, a response or a failure"
    return {"type": "failure", "request": counter_in(call.id), "code": call.code}
