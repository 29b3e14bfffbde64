"""Build documents that hold only the fields that were set.

A replica rejects a field that it does not know, so that it never ignores part of a request. A client that also sent
its defaults would therefore fail against every replica that is older than its newest field.
"""

from __future__ import annotations

from collections.abc import Mapping, Sized
from functools import cache
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import FieldInfo


def without_defaults(value: object) -> Any:
    """Convert to JSON types, and leave out the fields of structs that have their default, at any depth.

    msgspec's ``omit_defaults`` is no substitute: it would also change how these structs are stored in the log.
    """
    if isinstance(value, Struct) and not value.__struct_config__.array_like:
        config = value.__struct_config__
        tag = {config.tag_field: config.tag} if config.tag_field else {}
        return tag | {
            field.encode_name: without_defaults(getattr(value, field.name))
            for field, default in _defaults(type(value))
            if getattr(value, field.name) != default
        }
    if isinstance(value, Mapping):
        return {key: without_defaults(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [without_defaults(item) for item in value]
    return msgspec.to_builtins(value)


@cache
def _defaults(kind: type[Struct]) -> list[tuple[FieldInfo, object]]:
    return [
        (field, field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory())
        for field in msgspec.structs.fields(kind)
    ]


def if_set(**fields: Any) -> dict[str, Any]:
    """Return the fields that are not None, False or empty. The number 0 counts as set."""
    return {name: value for name, value in fields.items() if _is_set(value)}


def _is_set(value: object) -> bool:
    if isinstance(value, Sized):
        return len(value) > 0
    return value is not None and value is not False


def unless(default: object, **fields: Any) -> dict[str, Any]:
    """Return the fields that differ from `default`, as in ``unless(1, uses=uses)``."""
    return {name: value for name, value in fields.items() if value != default}
