"""Read the source of a bind mount, within the limits of one config map."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from scheduler.jobspec.local_files import FileRefused, LocalFile, check_path
from scheduler.model.containers.task import KEYS_MAX
from scheduler.model.limits import OBJECT_BYTES_MAX

_KEY_BYTES: Final = 8
_TOO_LARGE: Final = (
    f"is too large to copy to the cluster (over {OBJECT_BYTES_MAX >> 10} KiB or {KEYS_MAX} files); "
    "put the files into the image, or use a named volume"
)


class File(NamedTuple):
    """A file to copy. `path` is relative to the mount's source, and empty for the source itself."""

    path: str
    content: bytes
    mode: int
    is_private: bool = False


def read_files(checked: LocalFile, project: Path, hidden: Collection[str] = ()) -> list[File]:
    """Read a file, or the files below a directory. The result is empty if the source does not exist.

    Args:
        checked: The source.
        project: The project's directory.
        hidden: Relative paths that other mounts cover. They are left out.

    Raises:
        FileRefused: The source is too large, unreadable, or holds something other than regular files.
    """
    if not stat.S_ISDIR(checked.mode):
        return [read_file(checked)] if checked.mode else []
    source = checked.path
    try:
        paths = list(islice(_walk(source, hidden), KEYS_MAX + 1))
    except OSError as error:
        raise FileRefused(f"cannot read {error.filename}: {error.strerror}") from None
    if paths and len(paths) + len(hidden) > KEYS_MAX:
        raise FileRefused(f"{source} {_TOO_LARGE}")
    return read_paths(source, paths, project)


def read_paths(source: Path, paths: Collection[Path], project: Path) -> list[File]:
    """Read some of the files below `source`. Raises FileRefused."""
    files, size = [], 0
    for path in paths:
        if path.is_symlink():
            raise FileRefused(f"{path} is a symbolic link; put the files into the image")
        if not path.is_dir() and path.name != ".gitkeep":
            files.append(read_file(check_path(path, project))._replace(path=str(path.relative_to(source))))
            size += len(files[-1].content) + _KEY_BYTES
        if size > OBJECT_BYTES_MAX or len(paths) > KEYS_MAX:
            raise FileRefused(f"{source} {_TOO_LARGE}")
    return files


def _walk(source: Path, hidden: Collection[str], below: str = "") -> Iterator[Path]:
    for name in sorted(os.listdir(source / below)):
        if (relative := os.path.join(below, name)) not in hidden:
            yield source / relative
            if stat.S_ISDIR((source / relative).lstat().st_mode):
                yield from _walk(source, hidden, relative)


def read_file(file: LocalFile) -> File:
    """Read one regular file. Raises FileRefused."""
    content = file.read(OBJECT_BYTES_MAX)
    if len(content) + _KEY_BYTES > OBJECT_BYTES_MAX:
        raise FileRefused(f"{file.path} {_TOO_LARGE}")
    return File("", content, file.mode & 0o777, file.is_private)
