"""Lay out a trace as a timeline: one lane per node, with bars and messages.

Bars show roles, downtime, workloads and client operations. Fault bands are built in `network.py`.
"""

from __future__ import annotations

import heapq
import re
from functools import cached_property
from itertools import pairwise
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.attempts import attempt_end, first_hand_events
from chaos.trace.clock import run_clock
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import injected_faults, observed_end
from chaos.trace.nodes import node_changes
from chaos.trace.observed import observed_faults
from chaos.trace.provisional import merge_decisions
from scheduler.model.provisional import is_provisional

LANE_KINDS = ("replica", "agent", "client", "proxy", "other")
AXIS_US_MAX = 1 << 52
"""The longest run that the page can show with every microsecond exact in a double."""

ROWS_MAX = 24
STARTING = "starting"

_SELF_STOP_REASONS = ("oom", "fenced", "timeout")
"""Reasons for which a node stops an attempt on its own."""

OUTCOMES = {"ok": "acked", "fail": "refused", "info": "unknown"}

CLIENT_LANES_MAX = 32
"""If a process has more clients, as the fuzzer has with one per job, they share its lane."""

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


class Lane(Struct, frozen=True):
    """One row of the page: a node, or one of the clients that a process runs."""

    name: str
    kind: str


def lanes_of(trace: Trace) -> list[Lane]:
    """Return the lanes, ordered by kind (see `LANE_KINDS`) and then naturally by name."""
    # A node's kind is inferred from its events. Each loop overrides the loops before it.
    kinds: dict[str, str] = {event.n: "other" for event in trace}
    for event in trace.kind("node"):
        if event.text("node") in kinds:
            kinds[event.text("node")] = "agent"
    for event in trace.kind("run"):
        kinds[event.n] = "agent"
    for event in trace.kind("op"):
        kinds[event.n] = "client"
    for event in trace.kind("fault"):
        if event.has("stream"):
            kinds[event.n] = "proxy"
    for event in trace.kind("meta"):
        if event.get("role") == "replica":
            kinds[event.n] = "replica"
        elif event.text("process") in ("agent", "sandboxer"):
            kinds[event.n] = "agent"
    for name in trace.voters:
        kinds[name] = "replica"
    kinds |= dict.fromkeys(_clients(trace, kinds), "client")
    lanes = [Lane(name, kind) for name, kind in kinds.items()]
    return sorted(lanes, key=lambda lane: (LANE_KINDS.index(lane.kind), natural_key(lane.name)))


def _clients(trace: Trace, kinds: dict[str, str]) -> list[str]:
    """Return the clients that get their own lanes because they share a process."""
    by_process: dict[str, dict[str, None]] = {}
    for event in trace.kind("op"):
        if kinds[event.n] == "client" and (client := event.text("client")) and client not in kinds:
            by_process.setdefault(event.n, {})[client] = None
    return [client for found in by_process.values() if 1 < len(found) <= CLIENT_LANES_MAX for client in found]


def natural_key(name: str) -> list[tuple[int, int, str]]:
    """Return a sort key that puts n2 before n10."""
    parts = re.findall(r"[0-9]{1,15}|[^0-9]+|[0-9]+", name)
    return [(0, int(part), "") if part.isascii() and part.isdigit() else (1, 0, part) for part in parts]


def time_axis(trace: Trace) -> list[int]:
    """Return each event's time in microseconds since the start of the trace, in trace order.

    The hybrid clock gives the millisecond, so a message never arrives before it is sent. The wall clock adds the
    microseconds. Time never runs backwards within an incarnation.
    """
    if not trace.events:
        return []
    start = trace.first.ms * 1000
    reached: dict[tuple[str, str], int] = {}
    placed = []
    for event in trace.events:
        at = min(max(_microseconds(event) - start, 0), AXIS_US_MAX)
        incarnation = (event.n, event.inc)
        reached[incarnation] = at = max(at, reached.get(incarnation, 0))
        placed.append(at)
    return placed


def _microseconds(event: Event) -> int:
    wall = event.t * 1_000_000
    low = event.ms * 1000
    return int(wall) if low <= wall < low + 1000 else low


class Bar(Struct, frozen=True):
    """A time span on a lane, in microseconds on the axis.

    `first` and `last` are the trace positions of the events that open and close it, or -1.
    """

    lane: int
    start: int
    end: int
    what: str
    first: int
    last: int
    label: str = ""
    row: int = 0
    number: int = 0


class Timeline:
    """A trace with its lanes and time axis, indexed for building bars and bands."""

    def __init__(self, trace: Trace, lanes: list[Lane], axis: list[int]) -> None:
        self.trace = trace
        self.lanes = lanes
        self.axis = axis
        self.end = max(axis, default=0)
        self.origin_us = trace.first.ms * 1000 if trace.events else 0
        """The Unix time at which the axis starts."""
        self.number = {lane.name: number for number, lane in enumerate(lanes)}
        self.position = {id(event): at for at, event in enumerate(trace.events)}
        self.by_incarnation: dict[Incarnation, list[Event]] = {}
        for event in trace.events:
            self.by_incarnation.setdefault((event.n, event.inc), []).append(event)

    def at(self, event: Event | None) -> int:
        """Return the event's position in the trace, or -1 for None. A fault's stand-in has that of its evidence."""
        if event is None:
            return -1
        return self.position[id(event)] if id(event) in self.position else self._positions_by_ref[event.ref]

    @cached_property
    def _positions_by_ref(self) -> dict[str, int]:
        return {event.ref: at for at, event in enumerate(self.trace.events)}

    def us(self, event: Event) -> int:
        """Return the event's time on the axis, in microseconds."""
        return self.axis[self.position[id(event)]] if id(event) in self.position else self.place(event.t)

    def place(self, unix_s: float) -> int:
        """Return the position on the axis that is nearest to a Unix time."""
        return round(min(max(0, unix_s * 1e6 - self.origin_us), self.end))

    def zero_us(self, run: str) -> int:
        """Return where on the axis a run's clock shows 0. Without a run, that is the start of the trace."""
        clock = run_clock(self.trace, run)
        return 0 if clock is None else min(1000 * (clock.zero.ms - self.trace.first.ms), AXIS_US_MAX)

    def lane(self, event: Event) -> int:
        """Return the event's lane: the client's lane if there is a client, otherwise the node's."""
        own = self.number[event.n]
        if event.k != "op" or self.lanes[own].kind != "client":
            return own
        lane = self.number.get(event.text("client"), own)
        return lane if self.lanes[lane].kind == "client" else own

    def lane_of(self, target: str) -> int:
        """Return the lane of a fault's target (``n1``, ``a1.sandboxer``), or -1."""
        head = target.replace(":", ".").replace("/", ".").partition(".")[0]
        return self.number.get(target, self.number.get(head, -1))

    def incarnation_end_us(self, incarnation: Incarnation) -> int:
        """Return the end of an incarnation: its last event or its kill, whichever is later."""
        last = max(self.us(event) for event in self.by_incarnation[incarnation])
        for fault in self.trace.kind("fault"):
            if fault.hlc == self.trace.incarnations[incarnation].killed_hlc:
                last = max(last, self.us(fault))
        return last


def timeline_of(trace: Trace) -> Timeline:
    """Lay out a trace. Call it as ``trace.derive(timeline_of)`` to cache it."""
    return Timeline(trace, lanes_of(trace), time_axis(trace))


def roles(timeline: Timeline) -> list[Bar]:
    """Build bars for the role and term of every replica."""
    found: list[Bar] = []
    for incarnation, events in timeline.by_incarnation.items():
        lane = timeline.number[incarnation[0]]
        if timeline.lanes[lane].kind == "replica":
            found += _incarnation_roles(timeline, lane, events, timeline.incarnation_end_us(incarnation))
    return sorted(found, key=lambda bar: (bar.start, bar.lane))


def _incarnation_roles(timeline: Timeline, lane: int, events: list[Event], end: int) -> list[Bar]:
    """Build one incarnation's role bars. A higher term in an append or commit also starts a new bar."""
    found: list[Bar] = []
    open_ = Bar(lane, timeline.us(events[0]), end, STARTING, timeline.at(events[0]), -1, number=0)
    for event in events:
        if event.k == "role":
            role, term = event.text("role") or STARTING, max(event.number("term"), 0)
        elif event.k == "store":  # Raft starts as a follower
            role, term = "follower", max(event.number("term"), 0)
        elif event.k in ("append", "commit"):
            role, term = open_.what, max(event.number("term"), open_.number)
        else:
            continue
        if (role, term) == (open_.what, open_.number):
            continue
        if timeline.us(event) > open_.start:
            found.append(replace(open_, end=timeline.us(event), last=timeline.at(event)))
        open_ = Bar(lane, timeline.us(event), end, role, timeline.at(event), -1, number=term)
    return [*found, open_]


def absences(timeline: Timeline) -> list[Bar]:
    """Build bars for kills, pauses, observed faults, replica downtime and lost nodes."""
    found = _declared_lost(timeline)
    for fault in timeline.trace.derive(observed_faults):
        seen = fault.interruption
        start, end = timeline.place(seen.since_ms / 1000), timeline.place(seen.until_ms / 1000)
        what: str = "stop" if seen.is_stop else seen.kind
        ends = timeline.at(seen.began), timeline.at(seen.ended)
        found.append(Bar(timeline.number[seen.node], start, end, what, *ends, label=fault.label))
    for interval in timeline.trace.derive(injected_faults):
        lane = timeline.lane_of(interval.fault.text("target"))
        if (what := interval.absence) and lane >= 0:
            ended = observed_end(timeline.trace, interval)
            end = timeline.us(ended) if ended is not None else timeline.end
            found.append(
                Bar(lane, timeline.us(interval.fault), end, what, timeline.at(interval.fault), timeline.at(ended))
            )
    for number, replica in enumerate(timeline.lanes):
        if replica.kind != "replica":
            continue
        incarnations = [
            events for incarnation, events in timeline.by_incarnation.items() if incarnation[0] == replica.name
        ]
        for before, after in pairwise(sorted(incarnations, key=lambda events: events[0].hlc)):
            start, end = timeline.us(before[-1]), timeline.us(after[0])
            found.append(Bar(number, start, max(start, end), "away", timeline.at(before[-1]), timeline.at(after[0])))
    found = [bar for bar in found if bar.last < 0 or not timeline.trace.events[bar.last].is_past]
    return sorted(found, key=lambda bar: (bar.start, bar.lane))


def _declared_lost(timeline: Timeline) -> list[Bar]:
    """Build bars from the first event that declares a node lost until it registers again."""
    found: list[Bar] = []
    lost: dict[str, Event] = {}
    for event in timeline.trace.derive(node_changes):
        node = event.text("node")
        if event.text("do") == "lost" and node in timeline.number:
            lost.setdefault(node, event)
        elif event.text("do") == "register" and node in lost:
            start, lane = lost.pop(node), timeline.number[node]
            start_us, end_us = timeline.us(start), timeline.us(event)
            found.append(Bar(lane, start_us, end_us, "lost", timeline.at(start), timeline.at(event)))
    found += [
        Bar(timeline.number[node], timeline.us(e), timeline.end, "lost", timeline.at(e), -1) for node, e in lost.items()
    ]
    return found


def workloads(timeline: Timeline) -> list[Bar]:
    """Build a bar for each attempt, from its start or adoption until it is last known to have run."""
    open_: dict[tuple[str, str, int], tuple[Event, str]] = {}
    watchers: dict[Event, Event] = {}
    bars: list[Bar] = []
    for event in first_hand_events(timeline.trace):
        key, do = (event.n, event.text("allocation"), event.number("epoch")), event.text("do")
        if do in ("start", "adopt"):
            started, _ = open_.setdefault(key, (event, ""))
            watchers[started] = event
        elif key in open_ and do in (*_SELF_STOP_REASONS, "stop"):
            started, why = open_[key]
            if why not in _SELF_STOP_REASONS:  # the stop that follows such a reason must not hide it
                open_[key] = (started, "stopped" if do == "stop" else do)
        elif key in open_ and do == "exit":
            started, why = open_.pop(key)
            what = why or _exit_label(event.mapping("exit"))
            bars.append(_workload_bar(timeline, started, watchers[started], event, what))
    for started, why in open_.values():
        bars.append(_workload_bar(timeline, started, watchers[started], None, why or "running"))
    return assign_rows(bars)


def _workload_bar(timeline: Timeline, started: Event, watcher: Event, exited: Event | None, what: str) -> Bar:
    ended, end_ms, is_certain = attempt_end(timeline.trace, watcher, exited)
    start, end = timeline.us(started), timeline.us(ended) if ended is not None else timeline.end
    if not is_certain:
        end, what = timeline.place(end_ms / 1000), "lost"
    label, number = started.text("allocation"), started.number("attempt")
    if is_provisional(started.number("epoch")):
        decision = timeline.trace.derive(_merged_attempts).get((label, started.number("epoch")))
        label += f" (provisional, then {decision})" if decision else " (provisional)"
    lane = timeline.number[started.n]
    return Bar(lane, start, max(start, end), what, timeline.at(started), timeline.at(ended), label, number=number)


def _merged_attempts(trace: Trace) -> dict[tuple[str, int], str]:
    """Return `adopted` or `evicted` for each provisional (allocation, epoch) that a merge decided."""
    decisions = reversed(trace.derive(merge_decisions))  # the first decision counts
    return {(event.text("allocation"), event.number("epoch")): event.text("do") for event in decisions}


def _exit_label(exit_: dict[str, Any]) -> str:
    """Classify an exit as ``ok``, ``failed``, ``oom``, ``lost`` and so on."""
    reason = exit_.get("reason")
    if not exit_.get("status_known"):
        return "lost"
    if isinstance(reason, str) and reason not in ("exited", "signaled"):
        return reason
    return "ok" if exit_.get("code") == 0 else "failed"


def operations(timeline: Timeline) -> list[Bar]:
    """Build a bar for each client operation. One without a response lasts until its client exits."""
    invoked: dict[tuple[int, str], Event] = {}
    bars: list[Bar] = []
    for event in timeline.trace.kind("op"):
        lane = timeline.lane(event)
        if timeline.lanes[lane].kind != "client":
            continue
        key = (lane, event.text("id"))
        if event.get("ph") == "invoke":
            invoked.setdefault(key, event)
        elif key in invoked:
            start = invoked.pop(key)
            bars.append(_operation_bar(timeline, lane, start, event, timeline.us(event)))
    ends = {
        incarnation: timeline.incarnation_end_us(incarnation)
        for incarnation in {(event.n, event.inc) for event in invoked.values()}
    }
    bars += [
        _operation_bar(timeline, timeline.lane(event), event, None, ends[event.n, event.inc])
        for event in invoked.values()
    ]
    return assign_rows(bars)


def _operation_bar(timeline: Timeline, lane: int, invoked: Event, response: Event | None, end: int) -> Bar:
    what = OUTCOMES.get(response.text("ph"), "unknown") if response is not None else "unknown"
    label = f"{invoked.text('op')} {invoked.text('key')}"
    return Bar(lane, timeline.us(invoked), end, what, timeline.at(invoked), timeline.at(response), label)


def assign_rows(bars: list[Bar]) -> list[Bar]:
    """Assign overlapping bars on a lane to different rows. Bars beyond `ROWS_MAX` share the last row."""
    # By lane: a heap of free rows, a heap of (end, row) for the bars in progress, and the number of rows so far.
    free: dict[int, list[int]] = {}
    busy: dict[int, list[tuple[int, int]]] = {}
    used: dict[int, int] = {}
    placed = []
    for bar in sorted(bars, key=lambda bar: (bar.start, bar.first)):
        rows, running = free.setdefault(bar.lane, []), busy.setdefault(bar.lane, [])
        while running and running[0][0] <= bar.start:
            heapq.heappush(rows, heapq.heappop(running)[1])
        if rows:
            row = heapq.heappop(rows)
        else:
            row = used.get(bar.lane, 0)
            used[bar.lane] = row + 1
        heapq.heappush(running, (bar.end, row))
        placed.append(replace(bar, row=min(row, ROWS_MAX - 1)))
    return placed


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
    drops: list[int] = []
    for at, event in enumerate(trace.events):
        if event.k == "send" and (id := event.text("m")):
            sends.setdefault(id, at)
        elif event.k == "recv" and (id := event.text("m")):
            receipts.setdefault(id, []).append(at)
        elif event.k == "drop":
            drops.append(at)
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
            found.append(Message(sent, -1, to, event.text("type"), UNSEEN))
    for at in drops:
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
    """Return the lane of a message's destination, which may be a name or an address, or -1."""
    to = event.text("to")
    return numbers.get(to, numbers.get(nodes_by_address.get((event.n, to), ""), -1))
