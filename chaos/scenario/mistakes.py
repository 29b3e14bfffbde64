"""Describe the errors in a scenario's fields, with their line numbers in the file."""

from __future__ import annotations

import contextlib
import json
import re
import tomllib
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin

import msgspec
from msgspec import Struct, inspect
from msgspec.structs import FieldInfo, fields

from chaos.errors import FieldPath, ScenarioInvalid, did_you_mean
from chaos.faults.parameters import Duration, Rate
from chaos.faults.registry import FAULTS
from chaos.faults.steps import Step

S = TypeVar("S", bound=Struct)

_REFERENCE = "docs/guides/scenario-files.md shows the fields"
_SYNONYMS = {
    "duration": "for",
    "length": "for",
    "time": "t",
    "at": "t",
    "start": "t",
    "type": "fault",
    "kind": "fault",
    "action": "fault",
    "name": "id",
    "delay": "latency",
    "selector": "target",
    "step": "at",
    "steps": "at",
    "fault": "at",
    "faults": "at",
    "description": "lesson",
    "nodes": "agents",
}
"""What other tools call a field. Each applies only in a table that has the field."""
_TOKEN = re.compile(
    r""""{3}(?:\\.|[^\\])*?"{3,5}|'{3}.*?'{3,5}|"(?:\\.|[^"\\])*"|'[^']*'|#[^\n]*|[\[\]{}\n]""", re.DOTALL
)
"""A string, a comment, a bracket or a line break."""


def convert(table: dict[str, Any], kind: type[S], source: str) -> S:
    """Like `msgspec.convert`, but raise ScenarioInvalid with the path of the field and a suggestion."""
    try:
        return msgspec.convert(table, kind)
    except msgspec.ValidationError as error:
        mistake = next(_mistakes(table, kind, ()), ScenarioInvalid(str(error), hint=_REFERENCE))
    raise ScenarioInvalid(f"{source}: {mistake.message}", hint=mistake.hint, path=mistake.path)


def _mistakes(value: Any, kind: Any, path: FieldPath, example: Any = None) -> Iterator[ScenarioInvalid]:
    """Yield the reasons why a value does not have a type, innermost first. msgspec reports them only as text."""
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        reason = str(error)
    else:
        return
    for option in _options(kind):
        if isinstance(value, dict) and _is_struct(option):
            yield from _table_mistakes(value, option, path)
            # Each field is valid by itself, so the struct's own check has failed.
            yield ScenarioInvalid(f"{_name(path)}: {reason}", hint=_REFERENCE, path=path)
        elif isinstance(value, dict) and get_origin(option) is dict:
            key_kind, item_kind = get_args(option)
            for key, item in value.items():
                if any(_mistakes(key, key_kind, path)):
                    hint = f"use {_describe(inspect.type_info(key_kind))}"
                    yield ScenarioInvalid(f"{_name(path)} cannot have the key {key!r}", hint=hint, path=(*path, key))
                yield from _mistakes(item, item_kind, (*path, key))
        elif isinstance(value, list) and get_origin(option) is tuple:
            for position, item in enumerate(value):
                yield from _mistakes(item, get_args(option)[0], (*path, position))
    message = f"{_name(path)} must be {_describe(inspect.type_info(kind))}"
    yield ScenarioInvalid(message, hint=_value_hint(value, kind, path, example), path=path)


def _table_mistakes(table: dict[str, Any], kind: type[Struct], path: FieldPath) -> Iterator[ScenarioInvalid]:
    known = {field.encode_name: field for field in fields(kind)}
    fault = FAULTS.get(str(table.get("fault"))) if kind is Step else None
    examples = {name: field.default for name, field in known.items()} | (fault.example if fault else {})
    for key in table:
        if key not in known:
            message = f"{_name(path)} has the unknown field {key!r}"
            yield ScenarioInvalid(message, hint=_field_hint(key, table, known), path=(*path, key))
    for name, field in known.items():
        if name in table:
            yield from _mistakes(table[name], field.type, (*path, name), examples[name])
        elif field.required:
            example = _example(field.type, None)
            hint = f"add a line such as {name} = {example}" if example else _REFERENCE
            yield ScenarioInvalid(f"{_name(path)} needs the field {name}", hint=hint, path=path)


def _field_hint(key: str, table: dict[str, Any], known: dict[str, FieldInfo]) -> str:
    if "lesson" in known and table.keys() & {"command", "image"}:
        return "this looks like a job file; `skerry chaos init FILE` writes a scenario for it"
    for name, field in known.items():
        for option in filter(_is_struct, _options(field.type)):
            if key in option.__struct_encode_fields__:
                return f"move it to the table [{name}]" if "lesson" in known else f"write {name}.{key}"
    return did_you_mean(key, known, _SYNONYMS) + f"the fields here are {', '.join(known)}"


def _value_hint(value: Any, kind: Any, path: FieldPath, example: Any) -> str:
    options = [inspect.type_info(option) for option in _options(kind)]
    for option in options:
        if isinstance(option, inspect.LiteralType) and (guess := did_you_mean(str(value), map(str, option.values))):
            return guess.rstrip()
    if path == ("at",):
        return "begin each step with [[at]], in double brackets"
    if isinstance(value, list) and {"groups", "target", "from", "to"} & set(path):
        return 'join selectors with +, as in "job:a+job:b"'
    if type(value) in (int, float) and value >= 0 and not isinstance(example, str):
        example = f"{value}s" if _is(kind, Duration) and path[-1] in ("t", "for") else example
    written = _example(kind, example)
    if written is None:
        return _REFERENCE
    return f"for example, {path[-1]} = {written}" if isinstance(path[-1], str) else f"for example, {written}"


def _example(kind: Any, preferred: Any) -> str | None:
    """Return a value of a type as TOML, or None if there is no useful one."""
    if isinstance(preferred, str | int | tuple) and preferred not in ("", ()):
        return json.dumps(preferred)
    if _is(kind, Duration) or _is(kind, Rate):
        return '"5s"' if _is(kind, Duration) else '"20/s"'
    match inspect.type_info(_options(kind)[0]):
        case inspect.VarTupleType(item_type=inspect.StrType()):
            return '["..."]'
        case inspect.StrType():
            return '"..."'
    return None


def _describe(kind: inspect.Type) -> str:
    """Name a type and its limits in the terms of TOML."""
    match kind:
        case inspect.Metadata():
            return _describe(kind.type)
        case inspect.UnionType():
            return " or ".join(_describe(option) for option in kind.types if not isinstance(option, inspect.NoneType))
        case inspect.LiteralType():
            return f"one of {', '.join(map(json.dumps, kind.values))}"
        case inspect.BoolType():
            return "true or false"
        case inspect.IntType():
            return "a whole number" + _limits(kind.ge, kind.le, "")
        case inspect.FloatType():
            return "a number"
        case inspect.StrType():
            pattern = f" that matches {kind.pattern.partition('$')[0].lstrip('^')}" if kind.pattern else ""
            return "a quoted string" + (pattern or _limits(kind.min_length, kind.max_length, " characters"))
        case inspect.VarTupleType():
            return "an array" + _limits(kind.min_length, kind.max_length, " items")
        case inspect.DictType():
            return "a table" + _limits(kind.min_length, kind.max_length, " keys")
    return "a table"


def _limits(low: int | None, high: int | None, unit: str) -> str:
    if high is None:
        return "" if low is None else f" of at least {low}{unit}"
    return f" of at most {high}{unit}" if low is None else f" of {low} to {high}{unit}"


def _options(kind: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without None and without constraints."""
    if get_origin(kind) is Annotated:
        return _options(get_args(kind)[0])
    if get_origin(kind) in (Union, UnionType):
        return [option for member in get_args(kind) if member is not NoneType for option in _options(member)]
    return [kind]


def _is(kind: Any, wanted: Any) -> bool:
    return wanted in (kind, *get_args(kind))


def _is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Struct)


def _name(path: FieldPath) -> str:
    parts = (f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
    return "".join(parts).removeprefix(".") or "the top level"


@contextlib.contextmanager
def line_numbers(text: str, source: str) -> Iterator[None]:
    """Add the line of its `path` in the TOML `text` to a ScenarioInvalid: to its message, and as the detail `line`."""
    try:
        yield
    except ScenarioInvalid as error:
        if error.path and (line := line_of(text, error.path)):
            error.details["line"] = line
            if error.message.startswith(f"{source}: "):
                error.message = f"{source}:{line}{error.message.removeprefix(source)}"
            else:
                error.message += f" (line {line})"
            error.args = (error.message,)
        raise


def line_of(text: str, path: FieldPath) -> int | None:
    """Return the line of a valid TOML document that sets a field, or else the line of the nearest table around it.

    A value that spans lines counts as being on its first.
    """
    wanted, table = _dotted(path), FieldPath()
    last_index: dict[FieldPath, int] = {}  # of each array of tables
    best_line, best_depth = None, 0
    for line, statement in _statements(text):
        keys = _keys(tomllib.loads(statement))
        if statement.startswith("["):
            table = ()
            for position, key in enumerate(keys, start=1):
                table = (*table, key)
                if statement.startswith("[[") and position == len(keys):
                    last_index[table] = last_index.get(table, -1) + 1
                if table in last_index:
                    table = (*table, last_index[table])
            keys = ()
        found = _dotted((*table, *keys))
        depth = 0
        while depth < min(len(found), len(wanted)) and found[depth] == wanted[depth]:
            depth += 1
        if depth > best_depth:
            best_line, best_depth = line, depth
    return best_line


def _dotted(path: FieldPath) -> list[str]:
    """Split the keys at dots, because the keys of settings and budgets can be written with or without quotes."""
    return ".".join(map(str, path)).split(".")


def _keys(statement: Any) -> FieldPath:
    """Return the dotted key of a parsed header or assignment."""
    keys = []
    while isinstance(statement, dict) and len(statement) == 1:
        ((key, statement),) = statement.items()
        keys.append(key)
    return tuple(keys)


def _statements(text: str) -> Iterator[tuple[int, str]]:
    """Yield (first line, text) for each header, assignment and comment. tomllib keeps no positions."""
    text += "\n"
    start, line, depth = 0, 1, 0
    for token in _TOKEN.finditer(text):
        depth += (token[0] in ("[", "{")) - (token[0] in ("]", "}"))
        if token[0] == "\n" and not depth:
            statement = text[start : token.end()]
            if statement.strip():
                yield line, statement.lstrip()
            start, line = token.end(), line + statement.count("\n")
