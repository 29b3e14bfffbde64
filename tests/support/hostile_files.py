"""What a stranger's project or a workload can leave on disk."""

from __future__ import annotations

import os
from pathlib import Path


def nest(top: Path, depth: int, name: str = "d") -> None:
    """Create directories inside each other, and a file in the last. pytest cannot remove them, so the test must."""
    directory = os.open(top, os.O_RDONLY)
    for _ in range(depth):
        os.mkdir(name, dir_fd=directory)
        parent, directory = directory, os.open(name, os.O_RDONLY, dir_fd=directory)
        os.close(parent)
    os.close(os.open("file", os.O_CREAT, dir_fd=directory))
    os.close(directory)


class Victim:
    """A directory with one file, which nothing may change."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.file = directory / "file"
        self.file.write_text("untouched")
        self._mode = self.file.stat().st_mode

    def is_untouched(self) -> bool:
        is_alone = list(self.directory.iterdir()) == [self.file]
        return is_alone and (self.file.read_bytes(), self.file.stat().st_mode) == (b"untouched", self._mode)
