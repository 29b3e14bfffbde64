"""Replace files atomically, flush them to disk, and rotate logs."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:  # the sandboxer forks for each workload, so it imports little
    from pathlib import Path


@contextlib.contextmanager
def replacing(file: str | Path, mode: int = 0o666, *, is_durable: bool = False) -> Iterator[BinaryIO]:
    """Yield a new file, which atomically takes the place of `file` if the block succeeds. Writers must not overlap.

    Args:
        file: If this is a link or a special file, it is replaced too, and not opened.
        mode: The new file's permissions, before the umask.
        is_durable: Also flush the file and its name to disk.

    Raises:
        OSError: It cannot be written.
    """
    partial = f"{file}.new"  # a fixed name, so that crashes leave at most one
    with contextlib.suppress(FileNotFoundError):
        os.unlink(partial)
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(descriptor, "wb") as stream:
            yield stream
            if is_durable:
                stream.flush()
                os.fsync(descriptor)
        os.replace(partial, file)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(partial)
        raise
    if is_durable:
        sync_path(os.path.dirname(file) or ".")


def replace_file(file: str | Path, data: bytes, mode: int = 0o666, *, is_durable: bool = False) -> None:
    """Atomically replace `file` with `data`. See `replacing`."""
    with replacing(file, mode, is_durable=is_durable) as stream:
        stream.write(data)


def write_private(file: Path, text: str) -> None:
    """Atomically replace `file` with `text`, readable only by the owner."""
    replace_file(file, text.encode(), 0o600)


def sync_path(path: str | Path) -> None:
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
    with contextlib.suppress(OSError), open(os.open(file, os.O_RDWR | os.O_NOFOLLOW), "r+b", buffering=0) as log:
        status = os.fstat(log.fileno())
        if status.st_size <= bytes_max or status.st_nlink > 1:
            return
        log.seek(status.st_size - bytes_max)
        newest = log.read()
        log.truncate(0)  # before the copy is written, so that this also works on a full disk
        previous = file.with_name(file.name + ".1")
        previous.unlink(missing_ok=True)
        replace_file(previous, newest, status.st_mode & 0o777)
