from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from cluster.config import LoadedConfig, load
from skerry.errors import UsageError


def settings_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--config FILE`` and ``--set SECTION.KEY=VALUE``."""
    command = click.option(
        "--set", "settings", multiple=True, metavar="SECTION.KEY=VALUE", help="Set one configuration key; repeatable."
    )(command)
    return click.option(
        "--config",
        envvar="SKERRY_CONFIG",
        type=click.Path(path_type=Path, dir_okay=False),
        help="Configuration file (TOML).  [env: SKERRY_CONFIG]",
    )(command)


def load_settings(file: Path | None, settings: tuple[str, ...], named: Mapping[str, object]) -> LoadedConfig:
    """Load the configuration, with `named` flags and ``--set`` values taking precedence.

    Raises:
        UsageError: A ``--set`` has no ``=``.
        ConfigError: A value is invalid.
    """
    flags: dict[str, str] = {key: str(value) for key, value in named.items() if value is not None}
    for setting in settings:
        key, equals, value = setting.partition("=")
        if not equals:
            raise UsageError(f"--set {setting} has no value", hint="write --set section.key=value")
        flags[key.strip()] = value
    return load(file, os.environ, flags)
