"""Export a trace for other tools (`skerry trace export`).

- ``perfetto``: the JSON Trace Event Format, which Perfetto and ``chrome://tracing`` open.
- ``shiviz``: a log with vector clocks, in the layout of ShiViz's file upload.
- ``csv``: one row per event (RFC 4180).
"""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator
from itertools import zip_longest
from typing import Any, Final, TextIO

import msgspec

from chaos.trace.clients.outages import outages
from chaos.trace.clients.writes import writes
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import injected_faults
from chaos.trace.observed import observed_faults

CSV_COLUMNS: Final = ("time_s", "unix_s", "node", "incarnation", "number", "kind", "label", "fields")
SHIVIZ_PARSER: Final = r"(?<host>\S*) (?<clock>{.*})\n(?<event>.*)"
LABEL_FIELDS: Final = ("type", "role", "op", "do", "kind", "target", "what", "text")
"""The fields that best distinguish events of one kind."""
EVENTS_THREAD, ROLE_THREAD = 0, 1
"""Offsets of a node's two thread IDs from its process ID."""


def label(event: Event) -> str:
    """Return a short name for an event, such as ``send vote-request``."""
    phase = event.text("ph") if event.k == "op" else ""  # elsewhere, `ph` is a prefix hash
    words = [event.text(name) for name in LABEL_FIELDS if event.declares(name)]
    return " ".join(filter(None, [event.k, *words, phase]))


def _fields(event: Event) -> str:
    return msgspec.json.encode(event.raw, enc_hook=str).decode()


def write_csv(trace: Trace, out: TextIO) -> None:
    """Write the events in causal order. ``time_s`` is the time that `trace explain` prints."""
    writer = csv.writer(out)
    writer.writerow(CSV_COLUMNS)
    for event in trace:
        node, inc, kind, name = map(_inert, (event.n, event.inc, event.k, label(event)))
        time_s = f"{(event.ms - trace.events[0].ms) / 1000:.3f}"
        writer.writerow((time_s, f"{event.t:.6f}", node, inc, event.i, kind, name, _fields(event)))


def _inert(cell: str) -> str:
    """Keep a spreadsheet from evaluating a cell as a formula."""
    return f"'{cell}" if cell.startswith(("=", "+", "-", "@", "\t", "\r")) else cell


def write_shiviz(trace: Trace, out: TextIO) -> None:
    """Write the parser expression, an empty execution delimiter, and then two lines per event.

    ShiViz requires each host's own counter to start at 1 and grow by 1. The vector clocks are rebuilt from the traced
    messages. Most heartbeats are not traced, so the clocks show a subset of the real causal order.
    """
    out.write(f"{SHIVIZ_PARSER}\n\n")
    clocks: dict[str, dict[str, int]] = {}
    in_flight: dict[str, dict[str, int]] = {}
    for event in trace:
        host = re.sub(r"[^\w.-]", "_", event.n, flags=re.ASCII) or "_"
        clock = clocks.setdefault(host, {})
        if event.k == "recv":
            for other, count in in_flight.pop(event.text("m"), {}).items():
                clock[other] = max(clock.get(other, 0), count)
        clock[host] = clock.get(host, 0) + 1
        if event.k == "send" and event.text("m"):
            in_flight[event.text("m")] = dict(clock)
        text = " ".join(f"{(event.ms - trace.events[0].ms) / 1000:.3f}s {label(event)} {_fields(event)[1:-1]}".split())
        out.write(f"{host} {json.dumps(clock, separators=(',', ':'))}\n{text}\n")


def write_perfetto(trace: Trace, out: TextIO) -> None:
    """Write one process per node with its events and Raft role, and one for the run's faults, outages and writes."""
    out.write('{"displayTimeUnit":"ms","traceEvents":[')
    for number, entry in enumerate(_perfetto_entries(trace)):
        out.write(f"{',' if number else ''}\n{msgspec.json.encode(entry, enc_hook=str).decode()}")
    out.write("\n]}\n")


def _timestamps_us(trace: Trace) -> dict[Event, int]:
    """Give every event its own microsecond, in causal order, so that no message arrives before it was sent."""
    times_us: dict[Event, int] = {}
    last_us = -1
    for event in trace:
        within_us = event.t * 1e6 - event.ms * 1000
        within_us = round(within_us) if 0 <= within_us < 1000 else 0
        last_us = times_us[event] = max(last_us + 1, (event.ms - trace.events[0].ms) * 1000 + within_us)
    return times_us


def _perfetto_entries(trace: Trace) -> Iterator[dict[str, Any]]:
    times_us = _timestamps_us(trace)
    nodes = sorted({node for node, _ in trace.incarnations})
    pids = {node: 10 * number for number, node in enumerate(nodes, 2)}
    for node, pid in pids.items():
        yield {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": node}}
        yield {"ph": "M", "name": "thread_name", "pid": pid, "tid": pid + EVENTS_THREAD, "args": {"name": "events"}}
        if node in trace.voters:
            yield {"ph": "M", "name": "thread_name", "pid": pid, "tid": pid + ROLE_THREAD, "args": {"name": "role"}}
    sends = {event.text("m"): event for event in trace.kind("send")}
    received = [(sends[recv.text("m")], recv) for recv in trace.kind("recv") if recv.text("m") in sends]
    flows = {
        event: number
        for number, (send, recv) in enumerate(received, 1)
        if times_us[send] < times_us[recv]
        for event in (send, recv)
    }
    for event in trace:
        where = {"pid": pids[event.n], "tid": pids[event.n] + EVENTS_THREAD, "ts": times_us[event]}
        args = {**event.raw, "ref": event.ref}
        # A flow arrow can only attach to a slice, so events are slices of 1 µs rather than instants.
        yield {"ph": "X", "cat": event.k, "name": label(event), "dur": 1, "args": args} | where
        if event in flows:
            phase = {"ph": "s"} if event.k == "send" else {"ph": "f", "bp": "e"}
            yield {"cat": "message", "name": "message", "id": flows[event], **phase} | where
        if event.k == "commit":
            yield {"ph": "C", "name": "commit", "args": {"index": event.number("index")}} | where
    for began, ended in _roles(trace):
        name, pid = f"{began.text('role')} (term {began.number('term')})", pids[began.n]
        span = {"ts": times_us[began], "dur": times_us[ended] - times_us[began]}
        yield {"ph": "X", "cat": "role", "name": name, "pid": pid, "tid": pid + ROLE_THREAD, "args": began.raw} | span
    yield {"ph": "M", "name": "process_name", "pid": 10, "args": {"name": "run"}}
    for number, (category, name, began, until) in enumerate(_spans(trace), 1):
        common = {"cat": category, "name": name, "id2": {"local": hex(number)}, "pid": 10, "tid": 10}
        yield {"ph": "b", "ts": times_us[began], "args": began.raw} | common
        yield {"ph": "e", "ts": max(times_us[began], times_us[until or trace.events[-1]])} | common


def _roles(trace: Trace) -> Iterator[tuple[Event, Event]]:
    """Yield each `role` event with the next one, or with the last event of its process."""
    last = {(event.n, event.inc): event for event in trace}
    roles: dict[Incarnation, list[Event]] = {}
    for event in trace.kind("role"):
        roles.setdefault((event.n, event.inc), []).append(event)
    for incarnation, events in roles.items():
        yield from zip_longest(events, events[1:], fillvalue=last[incarnation])


def _spans(trace: Trace) -> Iterator[tuple[str, str, Event, Event | None]]:
    """Yield (category, name, first event, last event) for the periods that may overlap."""
    for fault in trace.derive(injected_faults):
        yield "fault", f"{fault.kind} {fault.fault.text('target')}", fault.fault, fault.heal
    for observed in trace.derive(observed_faults):
        yield "fault", observed.label, observed.interval.fault, observed.interval.heal
    for outage in trace.derive(outages):
        yield "outage", "outage", outage.began, outage.ended
    for write in trace.derive(writes):
        yield "write", f"write by {write.sent.text('client')}", write.sent, write.ended


FORMATS: Final[dict[str, Callable[[Trace, TextIO], None]]] = {
    "perfetto": write_perfetto,
    "shiviz": write_shiviz,
    "csv": write_csv,
}
