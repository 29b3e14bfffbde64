"""Scenario parameters: the ``[params]`` table, and ``${name}`` references to it in any string of the file."""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct, field

from chaos.errors import ScenarioInvalid, did_you_mean, in_field
from scheduler.model.redaction import PLACEHOLDER

PARAMS_MAX = 32
NESTING_MAX = 24
VALUE_LENGTH_MAX = 1000
"""Bounds how much substitution can enlarge a file."""

NAME_PATTERN = "[a-z][a-z0-9_]{0,31}"
_NAME = re.compile(NAME_PATTERN)
_REFERENCE = re.compile(rf"\$(\$?)\{{({_NAME.pattern})\}}")
Value = str | int | float | bool
"""The value of a scenario parameter or a cluster setting."""
PUBLISH_HINT = 'if it may be published, declare it as {name} = {{ default = "...", secret = false }}'


class Parameter(Struct, frozen=True, forbid_unknown_fields=True):
    """A parameter that is declared as a table."""

    default: Value | None = None
    """The value without ``--param`` or `env`. It also gives the type, which is otherwise a string."""
    env: Annotated[str, Meta(pattern=r"^\w{0,128}$(?!\n)")] = ""
    """The environment variable that replaces the default."""
    secret: bool | None = None
    """Whether all output hides the value. By default, it does if the parameter has `env` or ends up in a Secret."""


class Secret(Parameter, frozen=True):
    """A secret parameter of a parsed scenario."""

    templates: dict[str, str] = field(default_factory=dict)
    """The strings of the file that refer to it, as written, by their substituted text."""

    def __repr__(self) -> str:
        return PLACEHOLDER

    def declaration(self) -> dict[str, Value]:
        """Return the parameter's table for a saved scenario. It has the type, but not the value."""
        table: dict[str, Value] = {"secret": True}
        if self.env:
            table["env"] = self.env
        if isinstance(self.default, int | float):
            table["default"] = type(self.default)()
        return table


Params = Mapping[str, Value | Parameter]
"""The parameters of a parsed scenario. The `default` of a `Parameter` is its value in this run."""


def variable_of(name: str) -> str:
    """Return the environment variable that ``--param NAME`` reads. Unlike an argument, other users cannot see it."""
    return f"SKERRY_PARAM_{name.upper()}"


def read_params(
    document: dict[str, Any], overrides: Mapping[str, str], source: str, *, may_read_environment: bool
) -> dict[str, Value | Parameter]:
    """Return the parameters of a scenario's TOML document. Errors quote no value, because it may be secret.

    Args:
        document: The parsed file.
        overrides: Values that replace the defaults, as text. Each is converted to the type of its default.
        source: The file name, for error messages.
        may_read_environment: Whether a parameter may have `env`.

    Raises:
        ScenarioInvalid: A parameter is not declared, has no value, or has one of the wrong type.
    """
    table = document.get("params", {})
    if not isinstance(table, dict) or len(table) > PARAMS_MAX:
        raise ScenarioInvalid(f"{source}: params must be a table of at most {PARAMS_MAX} values")
    for name in overrides:
        _lookup(name, table, source)
    params: dict[str, Value | Parameter] = {}
    secrets = []
    for name, written in table.items():
        declared = _declaration(name, written, source)
        if declared.env and not may_read_environment:
            hint = "run the scenario with `skerry chaos run`"
            raise ScenarioInvalid(f"{source}: params.{name} may not read the environment here", hint=hint)
        value = _value(name, declared, overrides.get(name), source)
        params[name] = Parameter(value, declared.env, declared.secret) if isinstance(written, dict) else value
        if declared.secret or declared.env:
            secrets.append(name)
    return with_secrets(params, secrets, document, source)


def _declaration(name: str, written: Any, source: str) -> Parameter:
    if _NAME.fullmatch(name):
        with contextlib.suppress(msgspec.ValidationError):
            return msgspec.convert(written if isinstance(written, dict) else {"default": written}, Parameter)
    raise ScenarioInvalid(
        f"{source}: params.{name} is not a valid parameter",
        hint="a name has lowercase letters, digits and _; a value is a string, number or boolean, "
        "or a table with default, env and secret",
        path=("params", name),
    )


def _value(name: str, declared: Parameter, text: str | None, source: str) -> Value:
    if text is None and declared.env:
        text = os.environ.get(declared.env) or None  # CI systems leave a secret empty when they withhold it
    if text is not None:
        value = _convert(name, text, "" if declared.default is None else declared.default)
    elif declared.default is None or (declared.secret and not declared.default):
        hint = f"pass --param {name}=VALUE, or set "
        hint += declared.env or f"{variable_of(name)} and pass --param {name}"
        raise ScenarioInvalid(f"{source}: the parameter {name} has no value", hint=hint)
    else:
        value = declared.default
    if len(str(value)) > VALUE_LENGTH_MAX:
        raise ScenarioInvalid(f"{source}: the parameter {name} is longer than {VALUE_LENGTH_MAX} characters")
    if isinstance(value, float) and not math.isfinite(value):
        raise ScenarioInvalid(f"{source}: the parameter {name} is {value}, which is not a finite number")
    return value


def with_secrets(
    params: Params, names: Collection[str], document: dict[str, Any], source: str
) -> dict[str, Value | Parameter]:
    """Return the parameters with those in `names` made secret, unless they have ``secret = false``."""
    values, marked = values_of(params), dict(params)
    for name, param in params.items():
        declared = param if isinstance(param, Parameter) else Parameter()
        if name in names and declared.secret is not False:
            uses = (text for text in _strings(document | {"params": {}}) if name in references(text))
            templates = {as_text(_substitute(text, values, source, 0)): text for text in uses}
            marked[name] = Secret(values[name], declared.env, True, templates)
    return marked


def values_of(params: Params) -> dict[str, Value]:
    """Return the values to substitute, including the secret ones."""
    values = {name: param.default if isinstance(param, Parameter) else param for name, param in params.items()}
    return {name: value for name, value in values.items() if value is not None}


def secrets_of(params: Params) -> dict[str, str]:
    """Return the values of the secret parameters, as on the command line."""
    return {name: as_text(value) for name, value in values_of(params).items() if isinstance(params[name], Secret)}


def shown_values(params: Params) -> dict[str, Value]:
    """Return the values for a result or a report."""
    return values_of(params) | dict.fromkeys(secrets_of(params), PLACEHOLDER)


def references(value: Any) -> set[str]:
    """Return the names that the strings in part of a document refer to."""
    return {name for text in _strings(value) for escape, name in _REFERENCE.findall(text) if not escape}


def _strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _strings(item)


def apply_params(document: dict[str, Any], params: Params, source: str) -> dict[str, Any]:
    """Return a scenario's TOML document with its parameters substituted, and without their table.

    A string that is exactly one reference takes the parameter's type. ``$${name}`` stands for the text ``${name}``.

    Raises:
        ScenarioInvalid: A parameter is not declared.
    """
    values = values_of(params)
    without_table = {key: value for key, value in document.items() if key != "params"}
    return dict(_substitute(without_table, values, source, -1))  # the document itself is no level of nesting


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
        hint = f"{did_you_mean(name, params)}{known}; declare one under [params]"
        raise ScenarioInvalid(f"{source} has no parameter {name!r}", hint=hint) from None


def _convert(name: str, text: str, default: Value) -> Value:
    try:
        return {"true": True, "false": False}[text] if isinstance(default, bool) else type(default)(text)
    except (KeyError, ValueError):
        kind = {bool: "true or false", int: "a whole number", float: "a number"}[type(default)]
        raise ScenarioInvalid(f"that is not a valid value for the parameter {name}", hint=f"write {kind}") from None


def _substitute(value: Any, params: Mapping[str, Value], source: str, depth: int) -> Any:
    def substitute_in(key: str | int, element: Any) -> Any:
        with in_field(key):
            return _substitute(element, params, source, depth + 1)

    if depth > NESTING_MAX:
        raise ScenarioInvalid(f"{source} is nested more than {NESTING_MAX} levels deep")
    if isinstance(value, dict):
        return {key: substitute_in(key, element) for key, element in value.items()}
    if isinstance(value, list):
        return [substitute_in(position, element) for position, element in enumerate(value)]
    if not isinstance(value, str):
        return value
    if (whole := _REFERENCE.fullmatch(value)) and not whole[1]:
        return _lookup(whole[2], params, source)
    return _REFERENCE.sub(lambda found: found[0][1:] if found[1] else str(_lookup(found[2], params, source)), value)


def as_text(value: Value) -> str:
    """Write a value as on the command line."""
    return str(value).lower() if isinstance(value, bool) else str(value)
