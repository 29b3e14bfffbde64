"""Build valid API responses from the few fields that a test cares about."""

from __future__ import annotations

from functools import cache
from typing import Any

from msgspec import inspect

_type_info = cache(inspect.type_info)
_EMPTY: dict[type, Any] = {inspect.BoolType: False, inspect.IntType: 0, inspect.FloatType: 0.0, inspect.StrType: ""}


def document_of(response_type: type, /, **fields: Any) -> dict[str, Any]:
    """Return a JSON document with these fields, and an empty value for every other required field at any depth."""
    document: dict[str, Any] = _completed(fields, _type_info(response_type))
    return document


def _completed(value: Any, info: inspect.Type) -> Any:
    match info, value:
        case inspect.UnionType() as union, _:
            return None if value is None and union.includes_none else _completed(value, union.types[0])
        case inspect.StructType(fields=fields), _:
            document = dict(value or {})
            for field in fields:
                if field.required or field.encode_name in document:
                    document[field.encode_name] = _completed(document.get(field.encode_name), field.type)
            return document
        case inspect.CollectionType(item_type=inner), _:
            return [_completed(element, inner) for element in value or ()]
        case inspect.DictType(), None:
            return {}
        case inspect.EnumType(cls=enum), None:
            return next(iter(enum)).value
        case inspect.LiteralType(values=values), None:
            return values[0]
    return _EMPTY[type(info)] if value is None else value
