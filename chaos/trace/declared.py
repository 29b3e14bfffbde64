"""Which reads of a trace event its declaration allows.

A read of a missing field returns a neutral value, because a trace file may be damaged. A misspelt name would therefore
turn a checker off without a sign. The tables here tell the two cases apart, at the cost of one lookup per read.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Final

from msgspec import inspect

from cluster.trace_events import KINDS


class UndeclaredRead(AssertionError):
    """Code asked for an event kind or a field that is not declared. This is a bug in that code, never bad data."""


class FieldsByKind(dict[str, frozenset[str]]):
    """The names of each kind's fields that can have one of the given types, or of all fields if no type is given."""

    def __init__(self, *wanted: type[inspect.Type]) -> None:
        for kind, fields in _TYPES.items():
            self[kind] = frozenset(name for name, options in fields.items() if _allows(options, wanted))
        self.of_any_kind = frozenset[str]().union(*self.values())

    def __missing__(self, kind: str) -> frozenset[str]:
        # An unknown kind comes from a damaged file or from another version, so the reader is not at fault.
        return self.of_any_kind


def _allows(options: tuple[inspect.Type, ...], wanted: tuple[type[inspect.Type], ...]) -> bool:
    return not wanted or any(isinstance(option, (*wanted, inspect.AnyType)) for option in options)


def _field_types(declaration: type) -> dict[str, tuple[inspect.Type, ...]]:
    """Return the types that each field of a declaration can have."""
    struct = inspect.type_info(declaration)
    assert isinstance(struct, inspect.StructType), "a declaration is a struct"
    return {field.name: _options(field.type) for field in struct.fields}


def _options(annotation: inspect.Type) -> tuple[inspect.Type, ...]:
    return annotation.types if isinstance(annotation, inspect.UnionType) else (annotation,)


_TYPES: Final = {kind: _field_types(declaration) for kind, declaration in KINDS.items()}

FIELDS: Final = FieldsByKind()
NUMBERS: Final = FieldsByKind(inspect.IntType)
TEXTS: Final = FieldsByKind(inspect.StrType, inspect.EnumType)
MAPPINGS: Final = FieldsByKind(inspect.DictType)
SEQUENCES: Final = FieldsByKind(inspect.ListType, inspect.TupleType)


def undeclared_field(kind: str, name: str, type_name: str = "") -> UndeclaredRead:
    """Return the error for a read of a field that the kind does not declare, or declares with another type."""
    field = f"{type_name} field".lstrip()
    return UndeclaredRead(f"cluster.trace_events declares no {field} {name!r} for {kind!r} events")


def check_kinds(kinds: Iterable[str]) -> None:
    """Raise UndeclaredRead unless each of the event kinds is declared."""
    for kind in kinds:
        if kind not in KINDS:
            raise UndeclaredRead(f"cluster.trace_events declares no event kind {kind!r}")


@cache
def _row_types(kind: str, name: str) -> list[tuple[type, ...]]:
    """Return the column types of each tuple that a list field can hold. Columns are integers or strings."""
    lists = [option for option in _TYPES[kind].get(name, ()) if isinstance(option, inspect.ListType)]
    rows = [item for option in lists for item in _options(option.item_type) if isinstance(item, inspect.TupleType)]
    return [tuple(int if isinstance(column, inspect.IntType) else str for column in row.item_types) for row in rows]


def check_row_types(kind: str, name: str, types: tuple[type, ...]) -> None:
    """Raise UndeclaredRead unless the field is declared as a list of tuples with these types."""
    if kind in KINDS and types not in _row_types(kind, name):
        columns = ", ".join(column.__name__ for column in types)
        raise undeclared_field(kind, name, f"list[tuple[{columns}]]")
