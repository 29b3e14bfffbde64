from __future__ import annotations

from collections import deque

from cluster.framing import Call, Failure, Ping, Pong, Request
from raft.messages import Append, Message, SnapshotChunk

CONSENSUS_MESSAGES_MAX = 1024
CONSENSUS_BYTES_MAX = 32 << 20
CALLS_MAX = 2048
CALLS_BYTES_MAX = 32 << 20
CONTROL_MAX = 64


def message_bytes(message: Message) -> int:
    """Estimate the size of a message from its entry or snapshot data."""
    if isinstance(message, Append) and message.entries:
        return sum([len(entry.data) for entry in message.entries])
    return len(message.data) if isinstance(message, SnapshotChunk) else 0


def call_bytes(call: Call) -> int:
    """Estimate the size of a request or response from its payload."""
    return len(call.details) if isinstance(call, Failure) else len(call.body)


class Outbox:
    """Bounded send queues for one peer. Each frame takes from all three, so none starves.

    Attributes:
        control: Pings and pongs. The oldest is dropped on overflow.
        consensus: Raft messages with their sizes. Remove them only with `next_consensus`.
        calls: Requests and responses. Remove them only with `next_call`.
    """

    __slots__ = ("_calls_bytes", "_consensus_bytes", "calls", "consensus", "control")

    def __init__(self) -> None:
        self.control: deque[Ping | Pong] = deque(maxlen=CONTROL_MAX)
        self.consensus: deque[tuple[Message, int]] = deque()
        self._consensus_bytes = 0
        self.calls: deque[Call] = deque()
        self._calls_bytes = 0

    def __bool__(self) -> bool:
        return bool(self.consensus or self.control or self.calls)

    def put_consensus(self, message: Message) -> bool:
        """Queue a Raft message; return False if the queue is full."""
        size = message_bytes(message)
        if len(self.consensus) >= CONSENSUS_MESSAGES_MAX or self._consensus_bytes + size > CONSENSUS_BYTES_MAX:
            return False
        self.consensus.append((message, size))
        self._consensus_bytes += size
        return True

    def put_call(self, call: Call) -> bool:
        """Queue a request or response; return False if the queue is full."""
        size = call_bytes(call)
        if len(self.calls) >= CALLS_MAX or self._calls_bytes + size > CALLS_BYTES_MAX:
            return False
        self.calls.append(call)
        self._calls_bytes += size
        return True

    def next_consensus(self) -> Message:
        """Pop the next Raft message. The queue must not be empty."""
        message, size = self.consensus.popleft()
        self._consensus_bytes -= size
        return message

    def next_call(self) -> Call:
        """Pop the next request or response. The queue must not be empty."""
        call = self.calls.popleft()
        self._calls_bytes -= call_bytes(call)
        return call

    def cancel_request(self, request_id: int) -> bool:
        """Remove a queued request; return False if it has already been sent."""
        for call in self.calls:
            if isinstance(call, Request) and call.id == request_id:
                self.calls.remove(call)
                self._calls_bytes -= call_bytes(call)
                return True
        return False

    def clear_on_disconnect(self) -> list[Message]:
        """Discard control items and Raft messages after a disconnect, and return the Raft messages."""
        dropped = [message for message, _ in self.consensus]
        self.control.clear()
        self.consensus.clear()
        self._consensus_bytes = 0
        return dropped
