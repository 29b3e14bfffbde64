"""Cluster settings for a scenario: its ``[settings]`` table and ``--set``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from chaos.errors import ScenarioInvalid
from chaos.params import Value, as_text
from cluster.config.loader import load
from cluster.errors import ConfigError

RESERVED = (
    "replica.",
    "security.",
    "cluster.name",
    "trace.dir",
    "links.routes",
    "agent.id",
    "agent.data_dir",
    "agent.replicas",
)
"""Prefixes of the settings that connect the cluster and the harness."""


def flatten(table: Any) -> Any:
    """Turn the tables that TOML makes of dotted keys back into those keys: ``{a = {b = 1}}`` to ``{"a.b" = 1}``."""
    if not isinstance(table, dict):
        return table
    flat: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            flat |= {f"{key}.{name}": setting for name, setting in flatten(value).items()}
        else:
            flat[key] = value
    return flat


def check_settings(settings: Mapping[str, Value], processes: Sequence[str], source: str) -> None:
    """Raise ScenarioInvalid unless every key is ``[PROCESS:]SECTION.KEY`` and has a valid value."""
    for key, value in settings.items():
        process, colon, name = key.rpartition(":")
        if colon and process not in processes:
            raise ScenarioInvalid(f"{source}: {key}: there is no {process}", hint=f"name one of {', '.join(processes)}")
        if name.startswith(RESERVED):
            raise ScenarioInvalid(f"{source}: {name} cannot be changed", hint="the scenario runner sets it")
        try:
            load(None, {}, {name: as_text(value)})
        except ConfigError as error:
            message, hint = (text.replace(f" in flag {name}", "") for text in (error.message, error.hint or ""))
            raise ScenarioInvalid(f"{source}: {message}", hint=hint.removesuffix("; it is set")) from None


def settings_of(process: str, settings: Mapping[str, Value]) -> dict[str, str]:
    """Return the settings of one process as text. Per-process settings override the shared settings."""
    shared = {key: value for key, value in settings.items() if ":" not in key}
    own = {key.partition(":")[2]: value for key, value in settings.items() if key.startswith(f"{process}:")}
    return {key: as_text(value) for key, value in (shared | own).items()}
