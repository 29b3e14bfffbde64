"""Traces of real events whose sentences are replaced, so that a reader has only the codes to go by."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from chaos.trace.events import Trace, trace_of
from cluster.trace_events import mismatch


def reworded(fields: dict[str, Any]) -> dict[str, Any]:
    return fields | {name: "other words" for name in ("text", "why", "subject") if " " in fields.get(name, "")}


def reworded_trace(events: Iterable[tuple[str, dict[str, Any]]]) -> Trace:
    """Return the trace of a replica that emitted these events, such as the `changes` of its commands."""
    records = []
    for number, (kind, fields) in enumerate(events, 1):
        assert mismatch(kind, fields) == ""
        records.append((number, number * 1_000_000, number, number << 16, kind, reworded(fields)))
    return trace_of({("n1", "1"): records})
