"""Requests for tests that call API handlers directly, and responses for tests that fake the API."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from cluster.auth import Admission, Caller, Permission, Scope
from cluster.http.server import Call

T = TypeVar("T")

BOOTSTRAP = Caller(name="bootstrap", scope=Scope.ADMIN, permissions=tuple(Permission))


def api_call(
    *, path: dict[str, str] | None = None, body: Any = None, query: Any = None, caller: Caller = BOOTSTRAP
) -> Call:
    """Return an authorised call whose request has no headers."""
    request = SimpleNamespace(header=lambda name: "", is_disconnected=False)
    return Call(request, path or {}, body, query, Admission(caller))  # type: ignore[arg-type]


def as_json(value: object) -> Any:
    """Return a struct, or a container of structs, as the plain JSON values that a client receives."""
    return msgspec.json.decode(msgspec.json.encode(value))


def fake_response(kind: type[T], fields: dict[str, Any]) -> T:
    """Build a response from the JSON fields that matter to a test. Other required fields are blank, at any depth."""
    return msgspec.convert(_completed(inspect.type_info(kind), fields), kind)


def _completed(info: inspect.Type, value: Any) -> Any:
    match info:
        case inspect.Metadata():
            return _completed(info.type, value)
        case inspect.UnionType():
            return None if value is None and info.includes_none else _completed(info.types[0], value)
        case inspect.StructType():
            given = value or {}
            fields = {field.encode_name: field for field in info.fields}
            assert given.keys() <= fields.keys(), f"{info.cls.__name__} lacks one of {list(given)}"
            names = [name for name, field in fields.items() if field.required or name in given]
            return {name: _completed(fields[name].type, given.get(name)) for name in names}
        case inspect.ListType() | inspect.VarTupleType():
            return [_completed(info.item_type, item) for item in value or ()]
        case inspect.EnumType():
            return value or next(iter(info.cls))
        case inspect.LiteralType():
            return value or info.values[0]
    blanks = {
        inspect.StrType: "",
        inspect.IntType: 0,
        inspect.FloatType: 0.0,
        inspect.BoolType: False,
        inspect.DictType: {},
    }
    return blanks.get(type(info)) if value is None else value
