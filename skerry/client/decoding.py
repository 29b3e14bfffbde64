"""Decode responses, also those of a newer replica.

Responses embed structs that also validate requests, such as a job's probes. These structs reject unknown fields, and
msgspec cannot turn that off for one call. So if a response fails to decode, the unknown fields are removed first.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from skerry.errors import UnexpectedResponse

T = TypeVar("T")


def decode(raw: bytes, returns: type[T], method: str, path: str, *, strict: bool = False) -> T:
    """Decode the JSON response to a request. With `strict`, structs that reject unknown fields do so here too.

    Raises:
        UnexpectedResponse: The response does not have the type `returns`.
    """
    try:
        return msgspec.json.decode(raw, type=returns)
    except msgspec.ValidationError as error:
        if strict:
            raise UnexpectedResponse(method, path, str(error)) from None
    return convert(msgspec.json.decode(raw), returns, method, path)


def convert(response: dict[str, Any], returns: type[T], method: str, path: str) -> T:
    """Like `decode`, for a response that is parsed already. It may be changed."""
    try:
        return msgspec.convert(response, returns, str_keys=True)
    except msgspec.ValidationError:
        _remove_unknown_fields(response, inspect.type_info(returns))
    try:
        return msgspec.convert(response, returns, str_keys=True)
    except msgspec.ValidationError as error:
        raise UnexpectedResponse(method, path, str(error)) from None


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
