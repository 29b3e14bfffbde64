"""Convert parsed API responses to structs, ignoring the fields that a newer replica has added.

Responses embed structs that also validate requests, such as a job's probes. These structs reject unknown fields, and
msgspec cannot turn that off for one call. So if a response fails to decode, the unknown fields are removed first.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec
from msgspec import inspect

T = TypeVar("T")


def convert_response(document: Any, returns: type[T]) -> T:
    """Convert a JSON document, from which unknown fields may be removed.

    Raises:
        msgspec.ValidationError: The document does not have the type `returns`.
    """
    try:
        return msgspec.convert(document, returns, str_keys=True)
    except msgspec.ValidationError:
        _remove_unknown_fields(document, inspect.type_info(returns))
    return msgspec.convert(document, returns, str_keys=True)


def _remove_unknown_fields(value: Any, info: inspect.Type) -> None:
    match info, value:
        case inspect.Metadata(type=inner), _:
            _remove_unknown_fields(value, inner)
        case inspect.UnionType(types=members), _:
            for member in members:
                _remove_unknown_fields(value, member)
        case inspect.StructType() as struct, dict():
            _remove_from_struct(value, struct)
        case inspect.DictType(value_type=inner), dict():
            for item in value.values():
                _remove_unknown_fields(item, inner)
        case inspect.CollectionType(item_type=inner), list():
            for item in value:
                _remove_unknown_fields(item, inner)
        case inspect.TupleType(item_types=positions), list():
            for item, inner in zip(value, positions, strict=False):
                _remove_unknown_fields(item, inner)


def _remove_from_struct(value: dict[str, Any], struct: inspect.StructType) -> None:
    if struct.tag_field and value.get(struct.tag_field, struct.tag) != struct.tag:
        return  # the value is another member of a union
    types = {field.encode_name: field.type for field in struct.fields}
    for name in list(value):
        if name in types:
            _remove_unknown_fields(value[name], types[name])
        elif name != struct.tag_field:
            del value[name]
