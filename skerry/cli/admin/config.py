"""``skerry config show``, and the ``--config`` and ``--set`` options shared by other commands."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from cluster.config.loader import LoadedConfig, load
from skerry.cli.common import output_option
from skerry.cli.output import print_json, print_table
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


@click.group()
def config() -> None:
    """Inspect the configuration. Precedence: defaults < file < environment < flags.

    \b
    Examples:
      skerry config show
    """


@config.command()
@click.option("--origin", is_flag=True, help="Show where each value was set.")
@settings_options
@output_option
def show(config: Path | None, settings: tuple[str, ...], origin: bool, output: str) -> int:
    """Print the effective value of every setting. Secrets are masked.

    \b
    Examples:
      skerry config show --config replica.toml
    """
    rows = load_settings(config, settings, {}).show()
    if output == "json":
        print_json({"settings": [{"key": row.key, "value": row.value, "origin": row.origin} for row in rows]})
        return 0
    columns = ("key", "value", "origin") if origin else ("key", "value")
    print_table(columns, [[getattr(row, column) for column in columns] for row in rows])
    return 0
