from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from chaos.trace.events import Event, Incarnation, Trace

Record = tuple[int, int, int, int, str, dict[str, Any]]
"""An event as a tracer buffers it: (i, wall nanoseconds, Lamport clock, hybrid clock, kind, fields)."""


def events_of(incarnation: Incarnation, records: Iterable[Record]) -> list[Event]:
    """Convert one incarnation's records to events. The field dicts are shared, not copied."""
    n, inc = incarnation
    return [Event(hlc, n, inc, i, wall_ns / 1e9, kind, fields, lc) for i, wall_ns, lc, hlc, kind, fields in records]


def trace_of(incarnations: Mapping[Incarnation, Iterable[Record]], *, lossless: bool = True) -> Trace:
    """Build a trace from in-memory records, keyed by (node, incarnation).

    With `lossless`, the records outlive their processes, so a crash loses no events. A trace file declares the same
    with ``"whole": true`` in its `meta` event.
    """
    found = {incarnation: events_of(incarnation, records) for incarnation, records in incarnations.items()}
    trace = Trace.from_incarnations({incarnation: events for incarnation, events in found.items() if events})
    for info in trace.incarnations.values():
        info.lossless = info.lossless or lossless
    return trace
