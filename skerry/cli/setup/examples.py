"""``skerry examples``: copy the examples out of the installation."""

from __future__ import annotations

import contextlib
import os
import shlex
from pathlib import Path

import click

from cluster.runtime.installation import SHARE
from cluster.runtime.links import check_output
from skerry.cli.common import output_option
from skerry.cli.output import echo, print_json
from skerry.errors import UsageError


@click.command()
@click.argument("directory", default="examples", type=click.Path(path_type=Path, file_okay=False))
@output_option
def examples(directory: Path, output: str) -> None:
    """Copy the example jobs and scenarios to DIRECTORY, by default ./examples.

    A file that already exists is never overwritten. To get the original of a file back, delete it and run this again.

    \b
    Examples:
      skerry examples
      skerry examples ~/skerry-examples
    """
    source = SHARE / "examples"
    if not source.is_dir():
        raise UsageError(f"this installation has no examples: {source} is missing", hint="install Skerry again")
    # Installers compile the Python examples, and the script of `make demo` works only in a checkout.
    files = [file for file in sorted(source.rglob("*")) if file.is_file() and not file.match("__pycache__/*")]
    files = [file for file in files if file.name != "demo.sh"]
    for file in files:
        check_output(directory / file.relative_to(source).parent, depth=0)  # no existing file is opened
    copied: list[str] = []
    kept: list[str] = []
    for file in files:
        name = str(file.relative_to(source))
        try:
            (copied if _copy_new(file, directory / name) else kept).append(name)
        except OSError as error:
            message = f"cannot write {directory / name}: {error.strerror}"
            raise UsageError(message, hint="name a directory that you can write to") from None
    if output == "json":
        print_json({"ok": True, "dir": str(directory.absolute()), "copied": copied, "kept": kept})
        return
    existing = f"; kept {len(kept)} that already existed" if kept else ""
    echo(f"copied {len(copied)} of {len(files)} files to {directory}{existing}")
    echo(f"the guides that they mention are in {SHARE / 'docs'}")
    echo(f"try: skerry dev --detach    skerry run {shlex.quote(str(directory / 'service.toml'))} --wait")


def _copy_new(source: Path, target: Path) -> bool:
    """Copy a file, and return False if something already has the target's name."""
    content = source.read_bytes()
    mode = 0o777 if source.stat().st_mode & 0o100 else 0o666
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    except FileExistsError:
        return False
    try:
        with open(descriptor, "wb") as stream:
            stream.write(content)
    except BaseException:
        with contextlib.suppress(OSError):
            target.unlink()  # or the next run would keep the truncated file
        raise
    return True
