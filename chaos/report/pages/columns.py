"""Encode lists of values compactly, for the page's `columns.js`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from msgspec import Struct, json

EXACT_MAX = 1 << 53


class Column(Struct, frozen=True, omit_defaults=True):
    """The values of one field, in the most compact of three encodings."""

    d: list[int] | None = None
    """Deltas, for integers that fit a double."""
    v: list[Any] | None = None
    """The distinct values, if they are few. `c` has an index into them for each row."""
    c: list[int] | None = None
    r: list[Any] | None = None
    """The plain values."""


def delta_encode(values: Sequence[int]) -> list[int]:
    """Delta-encode values, starting from 0."""
    return [value - before for before, value in pairwise((0, *values))]


def column(values: list[Any]) -> Column:
    """Encode a column of values compactly."""
    if all(type(value) is int and -EXACT_MAX < value < EXACT_MAX for value in values):
        return Column(d=delta_encode(values))
    keys = [json.encode(value) for value in values]  # 1 and True are equal as dict keys but differ in JSON
    numbers: dict[bytes, int] = {}
    distinct = []
    for key, value in zip(keys, values, strict=True):
        if key not in numbers:
            numbers[key] = len(numbers)
            distinct.append(_exact(value))
    if len(distinct) * 2 <= len(values) or len(distinct) == 1:
        return Column(v=distinct, c=[numbers[key] for key in keys])
    return Column(r=[_exact(value) for value in values])


def _exact(value: Any) -> Any:
    """Convert integers that a double cannot represent exactly to strings."""
    if type(value) is int and not -EXACT_MAX < value < EXACT_MAX:
        return str(value)
    if isinstance(value, dict):
        return {key: _exact(nested) for key, nested in value.items()}
    if isinstance(value, list):
        return [_exact(nested) for nested in value]
    return value
