from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from chaos.trace.events import Event, Life, Trace

Record = tuple[int, int, int, int, str, dict[str, Any]]
"""An event as a tracer buffers it: (i, wall nanoseconds, Lamport clock, hybrid clock, kind, fields)."""


def events_of(life: Life, records: Iterable[Record]) -> list[Event]:
    """Convert one incarnation's records to events. The field dicts are shared, not copied."""
    n, inc = life
    return [Event(hlc, n, inc, i, wall_ns / 1e9, kind, fields, lc) for i, wall_ns, lc, hlc, kind, fields in records]


def trace_of(lives: Mapping[Life, Iterable[Record]], *, whole: bool = True) -> Trace:
    """Build a trace from in-memory records, keyed by (node, incarnation).

    With `lossless`, the records outlive their processes, so a crash loses no events. A trace file declares the same
    with ``"whole": true`` in its `meta` event.
    """
    found = {life: events_of(life, records) for life, records in lives.items()}
    trace = Trace.of_lives({life: events for life, events in found.items() if events})
    for facts in trace.lives.values():
        facts.whole = facts.whole or whole
    return trace
