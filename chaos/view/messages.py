from __future__ import annotations

from msgspec import Struct

from chaos.trace.events import Event, Trace
from chaos.view.lanes import Lane

DELIVERED, DROPPED, UNSEEN = 0, 1, 2
MESSAGE_CLASSES = ("election", "replication", "call", "session", "snapshot", "membership", "other")

_CLASS_BY_KEYWORD = (
    ("vote", "election"),
    ("snapshot", "snapshot"),
    ("bootstrap", "membership"),
    ("join", "membership"),
    ("append", "replication"),
    ("heartbeat", "replication"),
    ("read", "replication"),
    ("request", "call"),
    ("answer", "call"),
)


class Message(Struct, frozen=True):
    """One message, as the trace positions of its events.

    Attributes:
        received: -1 if no receive event exists.
        to: The destination lane, or -1 if unknown.
        state: `DELIVERED`, `DROPPED` (a `drop` event exists) or `UNSEEN` (neither).
    """

    sent: int
    received: int
    to: int
    type: str
    state: int


def message_class(type_: str) -> str:
    """Return the colour class of a message type. Agent session types start with a capital letter."""
    if type_[:1].isupper() and not type_.startswith(("Snapshot", "Join")):
        return "session"
    lower = type_.lower()
    return next((found for word, found in _CLASS_BY_KEYWORD if word in lower), "other")


def messages_of(trace: Trace, lanes: list[Lane]) -> list[Message]:
    """Pair send and receive events by message ID. Return the messages in send order."""
    numbers = {lane.name: number for number, lane in enumerate(lanes)}
    sends: dict[str, int] = {}
    receipts: dict[str, list[int]] = {}
    drops: dict[str, int] = {}
    lost: list[int] = []
    for at, event in enumerate(trace.events):
        id = event.text("m")
        if event.k == "send" and id:
            sends.setdefault(id, at)
        elif event.k == "recv" and id:
            receipts.setdefault(id, []).append(at)
        elif event.k == "drop":
            if id:
                drops.setdefault(id, at)
            else:
                lost.append(at)
    nodes_by_address = _addresses(trace, sends, receipts)
    found = []
    for id, sent in sends.items():
        event = trace.events[sent]
        to = _target(event, numbers, nodes_by_address)
        if id in receipts:
            for received in receipts[id]:
                lane = numbers[trace.events[received].n]
                found.append(Message(sent, received, lane, event.text("type"), DELIVERED))
        else:
            found.append(Message(sent, -1, to, event.text("type"), DROPPED if id in drops else UNSEEN))
    for at in [*lost, *(at for id, at in drops.items() if id not in sends)]:
        event = trace.events[at]
        found.append(Message(at, -1, _target(event, numbers, nodes_by_address), event.text("type"), DROPPED))
    return sorted(found, key=lambda message: (message.sent, message.received))


def _addresses(trace: Trace, sends: dict[str, int], receipts: dict[str, list[int]]) -> dict[tuple[str, str], str]:
    """Map (sender, address) to the node that received the messages sent to that address."""
    nodes_by_address: dict[tuple[str, str], str] = {}
    for id, sent in sends.items():
        if id in receipts:
            event = trace.events[sent]
            nodes_by_address.setdefault((event.n, event.text("to")), trace.events[receipts[id][0]].n)
    return nodes_by_address


def _target(event: Event, numbers: dict[str, int], nodes_by_address: dict[tuple[str, str], str]) -> int:
    to = event.text("to")
    return numbers.get(to, numbers.get(nodes_by_address.get((event.n, to), ""), -1))
