"""Hide the values that may hold secrets, such as the values of environment variables.

A string type is marked where it is declared: ``Annotated[str, SENSITIVE]``. `redacted` follows the types, so it finds
the marks at any depth and in every struct that reuses a marked type. A test fails for any free-text field of a job or
route that is neither marked nor listed there as public.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Final, TypeVar

from msgspec import Meta, Struct, inspect, structs

S = TypeVar("S", bound=Struct)
_Redact = Callable[[Any], Any]

PLACEHOLDER: Final = "(hidden)"
URL_PATH_MAX: Final = 1024
"""The length limit of a string that is marked with `SENSITIVE_QUERY`."""


def _hide(text: str) -> str:
    return PLACEHOLDER


def _hide_query(text: str) -> str:
    path, mark, _ = text.partition("?")
    return f"{path}?{PLACEHOLDER}"[:URL_PATH_MAX] if mark else path  # clients check the length when they decode a job


SENSITIVE: Final = Meta(extra={"redact": _hide})
SENSITIVE_QUERY: Final = Meta(extra={"redact": _hide_query})
"""Marks a URL path, of which only the query is hidden."""


def redacted(value: S) -> S:
    """Return a copy in which every sensitive string is replaced. It is for display only."""
    redact = _struct_redactor(type(value))
    return value if redact is None else redact(value)


@cache
def _struct_redactor(kind: type[Struct]) -> _Redact | None:
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType), "it is a struct"
    fields = {field.name: redact for field in info.fields if (redact := _redactor(field.type)) is not None}

    def redact_fields(value: Struct) -> Struct:
        return structs.replace(value, **{name: redact(getattr(value, name)) for name, redact in fields.items()})

    return redact_fields if fields else None


def _redactor(info: inspect.Type) -> _Redact | None:
    """Return the function that redacts values of a type, or None if they have nothing to hide.

    The function leaves values of other types alone, so that the functions of a union's members can be applied in turn.
    """
    match info:
        case inspect.Metadata(extra={"redact": hide}):
            return _only(str, hide)
        case inspect.Metadata():
            return _redactor(info.type)
        case inspect.StructType():
            return _only(info.cls, _struct_redactor(info.cls))
        case inspect.UnionType():
            return _in_turn([redact for redact in map(_redactor, info.types) if redact is not None])
        case inspect.VarTupleType() | inspect.ListType():
            item = _redactor(info.item_type)
            return item and _only(tuple | list, lambda items: type(items)(map(item, items)))
        case inspect.TupleType():
            return _tuple_redactor(list(map(_redactor, info.item_types)))
        case inspect.DictType():
            return _dict_redactor(_redactor(info.key_type), _redactor(info.value_type))
    return None


def _only(kind: Any, redact: _Redact | None) -> _Redact | None:
    return redact and (lambda value: redact(value) if isinstance(value, kind) else value)


def _in_turn(members: list[_Redact]) -> _Redact | None:
    def redact_union(value: Any) -> Any:
        for redact in members:
            value = redact(value)
        return value

    return redact_union if members else None


def _tuple_redactor(positions: list[_Redact | None]) -> _Redact | None:
    def redact_items(items: tuple[Any, ...]) -> tuple[Any, ...]:
        return tuple(redact(item) if redact else item for redact, item in zip(positions, items, strict=True))

    return _only(tuple, redact_items) if any(positions) else None


def _dict_redactor(keys: _Redact | None, values: _Redact | None) -> _Redact | None:
    def redact_entries(entries: dict[Any, Any]) -> dict[Any, Any]:
        return {
            f"{keys(key)} {number}" if keys else key: values(value) if values else value  # keys must stay distinct
            for number, (key, value) in enumerate(entries.items(), start=1)
        }

    return _only(dict, redact_entries) if keys or values else None
