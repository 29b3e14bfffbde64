"""Write a scenario as a TOML file that `parse_scenario` reads back unchanged, from any directory."""

from __future__ import annotations

import shlex
import tomllib
from typing import Any

import msgspec
import tomli_w
from msgspec import Struct
from msgspec.structs import replace

from chaos.params import Parameter, Params, Secret, Value, as_text, escape_references
from chaos.scenario.schema import Scenario
from chaos.scenario.settings import beyond_tuning


def format_scenario(scenario: Scenario) -> str:
    """Return the text of a parsed scenario. Its paths are absolute, and fields at their defaults are left out.

    Secrets, and settings that a file may not have, must be passed again. A comment at the top names them.
    """
    granted = beyond_tuning(scenario.settings)
    settings = {key: value for key, value in scenario.settings.items() if key not in granted}
    document = _without_defaults(replace(scenario, settings=settings, params={}))
    if scenario.system is not None and scenario.load.per_second:
        document.setdefault("load", {})  # without the table, a scenario with a system has no load
    elif scenario.system is not None:
        del document["load"]
    document = _as_written(document, _templates(scenario.params)) | {"name": scenario.name}
    if scenario.params:
        document["params"] = {name: _declaration(param) for name, param in scenario.params.items()}
    options = [f"--set {shlex.quote(f'{key}={as_text(granted[key])}')}" for key in sorted(granted)]
    secrets = (name for name, param in scenario.params.items() if isinstance(param, Secret) and not param.env)
    options += [f"--param {name}=VALUE" for name in secrets]
    heading = [f"# It needs: {' '.join(options).encode('unicode_escape').decode()}"] if options else []
    # tomli-w would put short steps into one inline array, which is harder to edit.
    steps = [f"[[at]]\n{tomli_w.dumps(step)}" for step in document.pop("at", ())]
    return "\n".join([*heading, tomli_w.dumps(document), *steps])


def without_secret_defaults(text: str, params: Params) -> str:
    """Return the text of a scenario file for its run's directory. It changes only if it has a secret's default."""
    document, is_changed = tomllib.loads(text), False
    for name, written in document.get("params", {}).items():
        param = params[name]
        default = written.get("default") if isinstance(written, dict) else written
        if default and isinstance(param, Secret):
            document["params"][name], is_changed = param.declaration(), True
    return tomli_w.dumps(document) if is_changed else text


def with_secret_references(scenario: Scenario) -> Scenario:
    """Return the scenario with ``${name}`` for each secret in its steps' commands, so that schedules can be stored."""
    templates = _templates(scenario.params)
    steps = []
    for step in scenario.at:
        run, undo = (command and templates.get(command, command) for command in (step.run, step.undo))
        steps.append(replace(step, run=run, undo=undo))
    return replace(scenario, at=tuple(steps))


def _templates(params: Params) -> dict[str, str]:
    secrets = (param for param in params.values() if isinstance(param, Secret))
    return {text: template for secret in secrets for text, template in secret.templates.items() if text}


def _declaration(param: Value | Parameter) -> Any:
    if isinstance(param, Secret):
        return param.declaration()
    return _without_defaults(replace(param, env="")) if isinstance(param, Parameter) else param


def _as_written(value: Any, templates: dict[str, str]) -> Any:
    """Return part of a document with references to secrets, and with all else that looks like a reference escaped."""
    if isinstance(value, dict):
        return {key: _as_written(item, templates) for key, item in value.items()}
    if isinstance(value, list):
        return [_as_written(item, templates) for item in value]
    if not isinstance(value, str) or value in templates.values():
        return value
    for text in sorted(templates, key=len, reverse=True):
        # Paths have been made absolute.
        if value == text or value.endswith(f"/{text}"):
            return escape_references(value.removesuffix(text)) + templates[text]
    return escape_references(value)


def _without_defaults(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_without_defaults(item) for item in value]
    if isinstance(value, dict):
        return {name: _without_defaults(item) for name, item in value.items()}
    if not isinstance(value, Struct):
        return value
    table = {}
    for field in msgspec.structs.fields(value):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        if (item := getattr(value, field.name)) != default:
            table[field.encode_name] = _without_defaults(item)
    return table
