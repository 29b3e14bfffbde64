"""Read the source of a bind mount, within the limits of one config map."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from scheduler.model.limits import OBJECT_BYTES_MAX
from scheduler.model.task import KEYS_MAX

_KEY_BYTES: Final = 8
_NODE_PATHS: Final = ("/proc", "/sys", "/dev", "/run", "/var/run", "/var/log", "/var/lib/docker", "/lib/modules")
"""A container that mounts these wants to watch or control its machine. A copy would be of no use."""
_TOO_LARGE: Final = (
    f"is too large to copy to the cluster (over {OBJECT_BYTES_MAX >> 10} KiB or {KEYS_MAX} files); "
    "put the files into the image, or use a named volume"
)


class NotCopyable(Exception):
    """The files cannot be sent to the cluster. The message says why."""


class File(NamedTuple):
    """A file to copy. `path` is relative to the mount's source, and empty for the source itself."""

    path: str
    content: bytes
    mode: int


def read_files(source: Path, hidden: Collection[str] = ()) -> list[File]:
    """Read a file, or the files below a directory. The result is empty if `source` does not exist.

    Args:
        source: An absolute path.
        hidden: Relative paths that other mounts cover. They are left out.

    Raises:
        NotCopyable: The source is too large, unreadable, or holds something other than regular files.
    """
    if source == Path("/") or any(map(source.is_relative_to, _NODE_PATHS)):
        raise NotCopyable(f"{source} belongs to the node; workloads never get privileges on it")
    try:
        if not source.is_dir():
            return [read_file(source)] if source.exists() else []
        paths = list(islice(_walk(source, hidden), KEYS_MAX + 1))
    except OSError as error:
        raise NotCopyable(f"cannot read {error.filename}: {error.strerror}") from None
    files, size = [], 0
    for path in paths:
        if path.is_symlink():
            raise NotCopyable(f"{path} is a symbolic link; put the files into the image")
        if not path.is_dir() and path.name != ".gitkeep":
            files.append(read_file(path)._replace(path=str(path.relative_to(source))))
            size += len(files[-1].content) + _KEY_BYTES
        if size > OBJECT_BYTES_MAX or len(paths) + len(hidden) > KEYS_MAX:
            raise NotCopyable(f"{source} {_TOO_LARGE}")
    return files


def _walk(source: Path, hidden: Collection[str], below: str = "") -> Iterator[Path]:
    for name in sorted(os.listdir(source / below)):
        if (relative := os.path.join(below, name)) not in hidden:
            yield source / relative
            if stat.S_ISDIR((source / relative).lstat().st_mode):
                yield from _walk(source, hidden, relative)


def read_file(path: Path) -> File:
    """Read one regular file. Raises NotCopyable."""
    try:
        mode = path.stat().st_mode
        if not stat.S_ISREG(mode):  # opening a pipe would block
            raise NotCopyable(f"{path} is not a regular file")
        with path.open("rb") as stream:
            content = stream.read(OBJECT_BYTES_MAX)
    except OSError as error:
        raise NotCopyable(f"cannot read {path}: {error.strerror}") from None
    if len(content) + _KEY_BYTES > OBJECT_BYTES_MAX:
        raise NotCopyable(f"{path} {_TOO_LARGE}")
    return File("", content, mode & 0o777)
