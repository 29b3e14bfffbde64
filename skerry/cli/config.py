"""``skerry config show``, and the ``--config`` and ``--set`` options shared by other commands."""

from __future__ import annotations

from pathlib import Path

import click

from skerry.cli.common import output_option, print_json, print_table
from skerry.cli.settings import load_settings, settings_options


@click.group()
def config() -> None:
    """Inspect the configuration. Precedence: defaults < file < environment < flags."""


@config.command()
@click.option("--origin", is_flag=True, help="Show where each value was set.")
@settings_options
@output_option
def show(config: Path | None, settings: tuple[str, ...], origin: bool, output: str) -> int:
    """Print the effective value of every setting. Secrets are masked."""
    rows = load_settings(config, settings, {}).show()
    if output == "json":
        print_json({"settings": [{"key": row.key, "value": row.value, "origin": row.origin} for row in rows]})
        return 0
    columns = ("key", "value", "origin") if origin else ("key", "value")
    print_table(columns, [[getattr(row, column) for column in columns] for row in rows])
    return 0
