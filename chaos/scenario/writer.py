"""Write a scenario as a TOML file that `parse_scenario` reads back unchanged, from any directory."""

from __future__ import annotations

from typing import Any

import msgspec
import tomli_w
from msgspec import Struct

from chaos.params import escape_references
from chaos.scenario.schema import Scenario


def format_scenario(scenario: Scenario) -> str:
    """Return the text of a parsed scenario. Its paths are absolute, and fields at their defaults are left out."""
    document = _without_defaults(scenario)
    if scenario.system is not None and scenario.load.per_second:
        document.setdefault("load", {})  # without the table, a scenario with a system has no load
    elif scenario.system is not None:
        del document["load"]
    params = document.pop("params", None)
    document = escape_references(document) | ({"params": params} if params else {})
    # tomli-w would put short steps into one inline array, which is harder to edit.
    steps = [f"[[at]]\n{tomli_w.dumps(step)}" for step in document.pop("at", ())]
    return "\n".join([tomli_w.dumps(document), *steps])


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
