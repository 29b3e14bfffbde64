"""``skerry chaos init``."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import click

from chaos.scenario.schema import parse_scenario
from chaos.scenario.starter import starter_scenario
from chaos.system.schema import System
from chaos.system.suites.recognition import MARKER, is_suite
from skerry.cli.common import output_option
from skerry.cli.output import echo, escape_controls, print_json, progress
from skerry.cli.paths import OUTPUT_FILE
from skerry.dev.push import local_image_mentions
from skerry.errors import OK, UsageError


@click.command("init")
@click.argument(
    "files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path, exists=True, dir_okay=False)
)
@click.option(
    "--out",
    type=OUTPUT_FILE,
    default="chaos.toml",
    show_default=True,
    help="The scenario file to create.",
)
@click.option(
    "--suite/--no-suite",
    default=None,
    help="Whether the containers have test commands in the format of Antithesis. By default, this is detected.",
)
@output_option
def init_scenario(files: tuple[Path, ...], out: Path, suite: bool | None, output: str) -> int:
    """Write a first scenario for a Compose file, manifest or job.

    The scenario runs as it is, and checks that the system recovers from faults and does not crash. Its comments show
    how to add clients, which check the data. An existing file is never overwritten.

    \b
    Examples:
      skerry chaos init compose.yaml
      skerry chaos init statefulset.yaml service.yaml --out tests/store.toml
    """
    if out.suffix != ".toml":
        raise UsageError(f"--out {out} does not end in .toml", hint="scenarios are TOML files")
    bundle = System(tuple(os.path.abspath(file) for file in files)).bundle({})
    # After a symbolic link, ".." leads elsewhere than it seems to.
    paths = [os.path.relpath(file.parent.resolve() / file.name, out.parent.resolve()) for file in files]
    if suite is None:
        suite = is_suite(bundle, files[0].resolve(), lambda image: local_image_mentions(image, MARKER))
    starter = starter_scenario(bundle.application or files[0].stem, paths, bundle, is_suite=suite)
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        parse_scenario(starter.text, str(out))
        with out.open("x", encoding="utf-8") as stream:
            stream.write(starter.text)
    except OSError as error:
        raise UsageError(f"cannot create {out}: {error.strerror}", hint="pass another --out") from None
    for warning in bundle.warnings:
        progress(f"warning: {escape_controls(warning)}")
    if output == "json":
        print_json({"ok": True, "scenario": str(out.absolute()), "notes": starter.gaps})
        return OK
    echo(f"wrote {out}")
    for gap in starter.gaps:
        echo(f"  note: {gap}")
    echo(f"run it with the command `chaos run {shlex.quote(str(out))}`")
    return OK
