"""The types of the parameters that name what a command writes. See `cluster.runtime.links` for the rule."""

from __future__ import annotations

import os
from pathlib import Path

import click

from cluster.runtime.links import check_output


class OutputPath(click.Path):
    """A file or directory that a command writes. Converting it raises UnsafePath."""

    def __init__(self, *, file_okay: bool = True, dir_okay: bool = True, exists: bool = False) -> None:
        super().__init__(path_type=Path, file_okay=file_okay, dir_okay=dir_okay, exists=exists)

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """Return the path, after checking it."""
        path = Path(os.fsdecode(super().convert(value, param, ctx)))
        self.check(path)
        return path

    def check(self, path: Path) -> None:
        """Raise UnsafePath unless the command may write there."""
        check_output(path)


class DaemonPath(OutputPath):
    """Where a daemon keeps its data. Operators link that to other disks, so an absolute path is used as it is."""

    def check(self, path: Path) -> None:
        """Raise UnsafePath if a relative path is not safe."""
        if not path.is_absolute():
            check_output(path, depth=2)  # an agent has links of its own on the third level


OUTPUT_FILE = OutputPath(dir_okay=False)
OUTPUT_DIRECTORY = OutputPath(file_okay=False)
