"""The options of the commands that run many trials."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from skerry.cli.paths import OUTPUT_DIRECTORY

WORKERS_MAX = 1024


def campaign_options(
    default_workers: str, resume_help: str = "Continue the campaign in this directory. Repeat its other options."
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds ``--workers``, ``--dask`` and ``--resume``."""
    options = (
        click.option("--resume", type=OUTPUT_DIRECTORY, help=resume_help),
        click.option("--dask", metavar="ADDRESS", help="Run the trials on the workers of this Dask scheduler."),
        click.option(
            "--workers",
            type=click.IntRange(1, WORKERS_MAX),
            help=f"Most trials at once.  [default: {default_workers}; with --dask, one for each thread]",
        ),
    )

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in options:
            command = option(command)
        return command

    return decorate
