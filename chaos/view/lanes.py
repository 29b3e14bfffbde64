from __future__ import annotations

import re

from msgspec import Struct

from chaos.trace.events import Event, Trace

LANE_KINDS = ("replica", "agent", "client", "proxy", "other")
AXIS_US_MAX = 1 << 52
"""The longest run that the page can show with every microsecond exact in a double."""


class Lane(Struct, frozen=True):
    """One row of the page: a node."""

    name: str
    kind: str


def lanes_of(trace: Trace) -> list[Lane]:
    """Return the lanes, ordered by kind (see `LANE_KINDS`) and then naturally by name."""
    kinds: dict[str, str] = {event.n: "other" for event in trace}
    for event in trace.kind("node"):
        if event.text("node") in kinds:
            kinds[event.text("node")] = "agent"
    for event in trace.kind("run"):
        kinds[event.n] = "agent"
    for event in trace.kind("op"):
        kinds[event.n] = "client"
    for event in trace.kind("fault", "heal"):
        # a simulated scenario is client and proxy in one
        if event.mapping("by").get("proxy") and kinds[event.n] != "client":
            kinds[event.n] = "proxy"
    for event in trace.kind("meta"):
        if event.f.get("role") == "replica":
            kinds[event.n] = "replica"
        elif event.text("process") in ("agent", "sandboxer"):
            kinds[event.n] = "agent"
    for name in trace.voters:
        kinds[name] = "replica"
    lanes = [Lane(name, kind) for name, kind in kinds.items()]
    return sorted(lanes, key=lambda lane: (LANE_KINDS.index(lane.kind), _natural(lane.name)))


def _natural(name: str) -> list[tuple[int, int, str]]:
    """Return a sort key that puts n2 before n10."""
    parts = re.findall(r"[0-9]{1,15}|[^0-9]+|[0-9]+", name)
    return [(0, int(part), "") if part.isascii() and part.isdigit() else (1, 0, part) for part in parts]


def time_axis(trace: Trace) -> list[int]:
    """Return each event's time in microseconds since the start of the run, in trace order.

    The hybrid clock gives the millisecond, so a message never arrives before it is sent. The wall clock adds the
    microseconds. Time never runs backwards within an incarnation.
    """
    if not trace.events:
        return []
    start = trace.events[0].ms * 1000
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
