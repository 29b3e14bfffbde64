"""Scenario parameters: the ``[params]`` table, and ``${name}`` references to it in any string of the file."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from chaos.errors import ScenarioInvalid

PARAMS_MAX = 32
NESTING_MAX = 24
VALUE_LENGTH_MAX = 1000
"""Bounds how much substitution can enlarge a file."""

NAME_PATTERN = "[a-z][a-z0-9_]{0,31}"
_NAME = re.compile(NAME_PATTERN)
_REFERENCE = re.compile(rf"\$(\$?)\{{({_NAME.pattern})\}}")
Value = str | int | float | bool
"""The value of a scenario parameter or a cluster setting."""


def apply_params(document: dict[str, Any], overrides: Mapping[str, str], source: str) -> dict[str, Any]:
    """Return a scenario's TOML document with its parameters substituted.

    A string that is exactly one reference takes the parameter's type. ``$${name}`` stands for the text ``${name}``.

    Args:
        document: The parsed file.
        overrides: Values that replace the defaults, as text. Each is converted to the type of its default.
        source: The file name, for error messages.

    Raises:
        ScenarioInvalid: A parameter is not declared, or a value has the wrong type.
    """
    defaults = document.get("params", {})
    if not isinstance(defaults, dict) or len(defaults) > PARAMS_MAX:
        raise ScenarioInvalid(f"{source}: params must be a table of at most {PARAMS_MAX} values")
    for name, value in defaults.items():
        if not _NAME.fullmatch(name) or not isinstance(value, Value):
            raise ScenarioInvalid(
                f"{source}: params.{name} is not a valid parameter",
                hint="a name has lowercase letters, digits and _; a value is a string, number or boolean",
            )
    params = dict(defaults)
    for name, text in overrides.items():
        params[name] = _convert(name, text, _lookup(name, defaults, source))
    for name, value in params.items():
        if len(str(value)) > VALUE_LENGTH_MAX:
            raise ScenarioInvalid(f"{source}: the parameter {name} is longer than {VALUE_LENGTH_MAX} characters")
        if isinstance(value, float) and not math.isfinite(value):
            raise ScenarioInvalid(f"{source}: the parameter {name} is {value}, which is not a finite number")
    rest = {key: _substitute(value, params, source, 0) for key, value in document.items() if key != "params"}
    return rest | {"params": params}


def substitute_known(document: Any, params: Mapping[str, Value], source: str) -> Any:
    """Substitute parameters in another file. Any other ``${name}`` stays, because it may be a shell variable."""
    return _substitute(document, _OrUnchanged(params), source, 0)


def escape_references(value: Any) -> Any:
    """Return part of a TOML document in the form from which `apply_params` restores it."""
    if isinstance(value, dict):
        return {key: escape_references(item) for key, item in value.items()}
    if isinstance(value, list):
        return [escape_references(item) for item in value]
    return re.sub(rf"\$\{{{_NAME.pattern}\}}", r"$\g<0>", value) if isinstance(value, str) else value


class _OrUnchanged(dict[str, Value]):
    def __missing__(self, name: str) -> str:
        return f"${{{name}}}"


def _lookup(name: str, params: Mapping[str, Value], source: str) -> Value:
    try:
        return params[name]
    except KeyError:
        known = f"its parameters are {', '.join(params)}" if params else "it has none"
        hint = f"{known}; declare one under [params]"
        raise ScenarioInvalid(f"{source} has no parameter {name!r}", hint=hint) from None


def _convert(name: str, text: str, default: Value) -> Value:
    try:
        return {"true": True, "false": False}[text] if isinstance(default, bool) else type(default)(text)
    except (KeyError, ValueError):
        raise ScenarioInvalid(
            f"{text!r} is not a valid value for the parameter {name}", hint=f"write it like its default, {default}"
        ) from None


def _substitute(value: Any, params: Mapping[str, Value], source: str, depth: int) -> Any:
    if depth > NESTING_MAX:
        raise ScenarioInvalid(f"{source} is nested more than {NESTING_MAX} levels deep")
    if isinstance(value, dict):
        return {key: _substitute(element, params, source, depth + 1) for key, element in value.items()}
    if isinstance(value, list):
        return [_substitute(element, params, source, depth + 1) for element in value]
    if not isinstance(value, str):
        return value
    if (whole := _REFERENCE.fullmatch(value)) and not whole[1]:
        return _lookup(whole[2], params, source)
    return _REFERENCE.sub(lambda found: found[0][1:] if found[1] else str(_lookup(found[2], params, source)), value)


def as_text(value: Value) -> str:
    """Write a value as on the command line."""
    return str(value).lower() if isinstance(value, bool) else str(value)
