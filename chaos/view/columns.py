from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import json

from chaos.trace.events import Event, Trace

EXACT_MAX = 1 << 53


def delta_encode(values: Sequence[int]) -> list[int]:
    """Delta-encode values, starting from 0."""
    found, before = [], 0
    for value in values:
        found.append(value - before)
        before = value
    return found


def column(values: list[Any]) -> dict[str, Any]:
    """Encode a column of values compactly.

    The result is ``{"d": deltas}`` for integers that fit a double, ``{"v": values, "c": indexes}`` if few values are
    distinct, and ``{"r": values}`` otherwise.
    """
    if all(type(value) is int and -EXACT_MAX < value < EXACT_MAX for value in values):
        return {"d": delta_encode(values)}
    keys = [json.encode(value) for value in values]  # 1 and True are equal as dict keys but differ in JSON
    numbers: dict[bytes, int] = {}
    distinct = []
    for key, value in zip(keys, values, strict=True):
        if key not in numbers:
            numbers[key] = len(numbers)
            distinct.append(_exact(value))
    if len(distinct) * 2 <= len(values) or len(distinct) == 1:
        return {"v": distinct, "c": [numbers[key] for key in keys]}
    return {"r": [_exact(value) for value in values]}


def _exact(value: Any) -> Any:
    """Convert integers that a double cannot represent exactly to strings."""
    if type(value) is int and not -EXACT_MAX < value < EXACT_MAX:
        return str(value)
    if isinstance(value, dict):
        return {key: _exact(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_exact(each) for each in value]
    return value


def events_table(trace: Trace, lanes: dict[str, int], axis: list[int]) -> dict[str, Any]:
    """Encode all events as columns. Events with the same field names share a "shape" and its columns.

    `t` is the wall time in microseconds past the hybrid clock's millisecond, or None if it is out of range.
    """
    kinds: dict[str, int] = {}
    incarnations: dict[tuple[str, str], int] = {}
    shapes: dict[tuple[str, ...], int] = {}
    rows: list[list[list[Any]]] = []
    shape_of: list[int] = []
    latest: dict[tuple[str, str], Event] = {}
    i, lc = [], []
    for event in trace.events:
        shape, incarnation = tuple(event.f), (event.n, event.inc)
        number = shapes.setdefault(shape, len(shapes))
        if number == len(rows):
            rows.append([[] for _ in shape])
        for values, value in zip(rows[number], event.f.values(), strict=True):
            values.append(value)
        shape_of.append(number)
        before = latest.get(incarnation)
        i.append(event.i - (before.i + 1 if before is not None else 0))
        lc.append(event.lc - (before.lc if before is not None else 0))
        latest[incarnation] = event
    start = trace.events[0].ms if trace.events else 0
    return {
        "count": len(trace.events),
        "start": start,
        "kind": [kinds.setdefault(event.k, len(kinds)) for event in trace.events],
        "kinds": list(kinds),
        "life": [incarnations.setdefault((event.n, event.inc), len(incarnations)) for event in trace.events],
        "lives": [[lanes[node], inc] for node, inc in incarnations],
        "i": i,
        "lc": lc,
        "x": delta_encode(axis),
        "ms": delta_encode([event.ms - start for event in trace.events]),
        "counter": [event.hlc & 0xFFFF for event in trace.events],
        "t": [_past_millisecond(event) for event in trace.events],
        "shape": shape_of,
        "shapes": [list(shape) for shape in shapes],
        "columns": [[column(values) for values in each] for each in rows],
    }


def _past_millisecond(event: Event) -> int | None:
    offset_us = event.t * 1_000_000 - event.ms * 1000
    return round(offset_us) if abs(offset_us) < EXACT_MAX / 4 else None
