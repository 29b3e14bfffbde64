"""Lay out a trace as a timeline: one lane per node, with bars, fault bands and messages.

Bars show roles, downtime, workloads and client operations. Bands show faults that span several lanes.
"""

from __future__ import annotations

import heapq
from itertools import pairwise
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.runs import powered_off
from chaos.view.lanes import Lane

ROWS_MAX = 24
STARTING = "starting"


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
        self.number = {lane.name: number for number, lane in enumerate(lanes)}
        self.position = {id(event): at for at, event in enumerate(trace.events)}
        self.heals = {event.text("id"): event for event in reversed(trace.kind("heal"))}
        self.by_incarnation: dict[Incarnation, list[Event]] = {}
        for event in trace.events:
            self.by_incarnation.setdefault((event.n, event.inc), []).append(event)

    def at(self, event: Event | None) -> int:
        """Return the event's position in the trace, or -1 for None."""
        return -1 if event is None else self.position[id(event)]

    def us(self, event: Event) -> int:
        """Return the event's time on the axis, in microseconds."""
        return self.axis[self.position[id(event)]]

    def lane_of(self, target: str) -> int:
        """Return the lane of a fault's target (``n1``, ``a1.sandboxer``), or -1."""
        head = target.replace(":", ".").replace("/", ".").partition(".")[0]
        return self.number.get(target, self.number.get(head, -1))

    def incarnation_end_us(self, incarnation: Incarnation) -> int:
        """Return the end of an incarnation: its last event or its kill, whichever is later."""
        last = max(self.us(event) for event in self.by_incarnation[incarnation])
        for fault in self.trace.kind("fault"):
            if fault.text("kind") == "kill" and fault.hlc == self.trace.incarnations[incarnation].killed_hlc:
                last = max(last, self.us(fault))
        return last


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
        role, term = open_.what, max(event.number("term"), open_.number)
        if event.k == "role":
            role, term = event.text("role") or STARTING, max(event.number("term"), 0)
        elif event.k not in ("append", "commit"):
            continue
        if (role, term) == (open_.what, open_.number):
            continue
        if timeline.us(event) > open_.start:
            found.append(replace(open_, end=timeline.us(event), last=timeline.at(event)))
        open_ = Bar(lane, timeline.us(event), end, role, timeline.at(event), -1, number=term)
    return [*found, open_]


def absences(timeline: Timeline) -> list[Bar]:
    """Build bars for kills, pauses, replica downtime and lost nodes."""
    found = _declared_lost(timeline)
    for fault in timeline.trace.kind("fault"):
        lane = timeline.lane_of(fault.text("target"))
        if fault.text("kind") in ("kill", "pause") and lane >= 0:
            heal = timeline.heals.get(fault.text("id"))
            end = timeline.us(heal) if heal is not None else timeline.end
            found.append(Bar(lane, timeline.us(fault), end, fault.text("kind"), timeline.at(fault), timeline.at(heal)))
    for number, replica in enumerate(timeline.lanes):
        if replica.kind != "replica":
            continue
        incarnations = [
            events for incarnation, events in timeline.by_incarnation.items() if incarnation[0] == replica.name
        ]
        for before, after in pairwise(sorted(incarnations, key=lambda events: events[0].hlc)):
            start, end = timeline.us(before[-1]), timeline.us(after[0])
            found.append(Bar(number, start, max(start, end), "away", timeline.at(before[-1]), timeline.at(after[0])))
    return sorted(found, key=lambda bar: (bar.start, bar.lane))


def _declared_lost(timeline: Timeline) -> list[Bar]:
    """Build bars from the first event that declares a node lost until it registers again."""
    found: list[Bar] = []
    lost: dict[str, Event] = {}
    for event in timeline.trace.kind("node"):
        node = event.text("node")
        if event.text("do") == "lost" and node in timeline.number:
            lost.setdefault(node, event)
        elif event.text("do") == "register" and node in lost and event.number("index") > lost[node].number("index"):
            start = lost.pop(node)
            found.append(
                Bar(
                    timeline.number[node],
                    timeline.us(start),
                    timeline.us(event),
                    "lost",
                    timeline.at(start),
                    timeline.at(event),
                )
            )
    found += [
        Bar(timeline.number[node], timeline.us(e), timeline.end, "lost", timeline.at(e), -1) for node, e in lost.items()
    ]
    return found


_SELF_STOP_REASONS = ("oom", "fenced", "timeout")
"""Reasons for which a node stops an attempt on its own."""


def workloads(timeline: Timeline) -> list[Bar]:
    """Build a bar for each attempt, from its start or adoption until it exits or its node loses power."""
    open_: dict[tuple[str, str, int], tuple[Event, str]] = {}
    bars: list[Bar] = []
    for event in timeline.trace.kind("run"):
        key, do = (event.n, event.text("allocation"), event.number("epoch")), event.text("do")
        if do in ("start", "adopt"):
            open_.setdefault(key, (event, ""))
        elif key in open_ and do in (*_SELF_STOP_REASONS, "stop"):
            started, why = open_[key]
            open_[key] = (started, why if why in _SELF_STOP_REASONS else {"stop": "stopped"}.get(do, do))
        elif key in open_ and do == "exit":
            started, why = open_.pop(key)
            bars.append(_workload_bar(timeline, started, event, why or _exit_label(event.mapping("exit"))))
    off = timeline.trace.derive(powered_off)
    for started, why in open_.values():
        power_loss = next((fault for fault in off.get(started.n, ()) if fault.hlc > started.hlc), None)
        bars.append(
            _workload_bar(timeline, started, power_loss, "lost" if power_loss is not None else why or "running")
        )
    return _assign_rows(bars)


def _workload_bar(timeline: Timeline, started: Event, ended: Event | None, what: str) -> Bar:
    start, end = timeline.us(started), timeline.us(ended) if ended is not None else timeline.end
    label, number = started.text("allocation"), started.number("attempt")
    lane = timeline.number[started.n]
    return Bar(lane, start, max(start, end), what, timeline.at(started), timeline.at(ended), label, number=number)


def _exit_label(exit_: dict[str, Any]) -> str:
    """Classify an exit as ``ok``, ``failed``, ``oom``, ``lost`` and so on."""
    reason = exit_.get("reason")
    if not exit_.get("status_known"):
        return "lost"
    if isinstance(reason, str) and reason not in ("exited", "signaled"):
        return reason
    return "ok" if exit_.get("code") == 0 else "failed"


_PHASES = {"ok": "acked", "fail": "refused", "info": "unknown"}


def operations(timeline: Timeline) -> list[Bar]:
    """Build a bar for each client operation. One without a response lasts until its client exits."""
    invoked: dict[tuple[str, str], Event] = {}
    bars: list[Bar] = []
    for event in timeline.trace.kind("op"):
        lane = timeline.number[event.n]
        if timeline.lanes[lane].kind != "client":
            continue
        key = (event.n, event.text("id"))
        if event.f.get("ph") == "invoke":
            invoked.setdefault(key, event)
        elif key in invoked:
            start = invoked.pop(key)
            bars.append(_operation_bar(timeline, lane, start, event, timeline.us(event)))
    ends = {
        incarnation: timeline.incarnation_end_us(incarnation)
        for incarnation in {(event.n, event.inc) for event in invoked.values()}
    }
    bars += [
        _operation_bar(timeline, timeline.number[event.n], event, None, ends[event.n, event.inc])
        for event in invoked.values()
    ]
    return _assign_rows(bars)


def _operation_bar(timeline: Timeline, lane: int, invoked: Event, response: Event | None, end: int) -> Bar:
    what = _PHASES.get(response.text("ph"), "unknown") if response is not None else "unknown"
    label = f"{invoked.text('op')} {invoked.text('key')}"
    return Bar(lane, timeline.us(invoked), end, what, timeline.at(invoked), timeline.at(response), label)


def _assign_rows(bars: list[Bar]) -> list[Bar]:
    """Assign overlapping bars on a lane to different rows. Bars beyond `ROWS_MAX` share the last row."""
    free: dict[int, list[int]] = {}
    busy: dict[int, list[tuple[int, int]]] = {}
    used: dict[int, int] = {}
    placed = []
    for bar in sorted(bars, key=lambda each: (each.start, each.first)):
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
