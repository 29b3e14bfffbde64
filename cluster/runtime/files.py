"""Write files that hold credentials or other private data, flush files to disk, and rotate logs."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def write_private(file: Path, text: str) -> None:
    """Atomically replace `file` with `text`, readable only by the owner."""
    temporary = file.with_name(file.name + ".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as stream:
        stream.write(text)
    temporary.replace(file)


def sync_path(path: Path) -> None:
    """Flush a file, or the entries of a directory, to disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def rotate_log(file: Path, bytes_max: int) -> None:
    """If `file` exceeds `bytes_max`, save that many of its newest bytes as ``FILE.1`` and empty it.

    This is logrotate's ``copytruncate``. Renaming would not work, because the writer keeps its descriptor, which must
    be in append mode. A line that is written between the read and the truncation is lost. Errors are ignored.
    """
    with contextlib.suppress(OSError), file.open("r+b", buffering=0) as log:
        status = os.fstat(log.fileno())
        if status.st_size <= bytes_max:
            return
        log.seek(status.st_size - bytes_max)
        newest = log.read()
        log.truncate(0)  # before the copy is written, so that this also works on a full disk
        previous = file.with_name(file.name + ".1")
        previous.touch(mode=status.st_mode & 0o777)
        previous.write_bytes(newest)
