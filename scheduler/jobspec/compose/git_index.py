"""List the files that Git tracks, without running Git.

Skerry's image has no Git, and a repository's configuration can make Git execute commands. Source: gitformat-index(5).
"""

from __future__ import annotations

import os
import re
from itertools import islice
from pathlib import Path, PurePath
from typing import Final

_BYTES_MAX: Final = 64 << 20
_PATHS_MAX: Final = 50_000
"""Far more than a bind mount can copy. A forged index can list millions, which would take gigabytes."""
_HEADERS: Final = (b"DIRC\0\0\0\2", b"DIRC\0\0\0\3")
"""Version 4, which is not the default, abbreviates its paths."""
_LENGTH_MASK: Final = 0xFFF


def tracked_files(directory: Path) -> set[PurePath]:
    """Return the relative paths that Git tracks below a directory, or none if there is no usable index."""
    root = next((parent for parent in directory.parents if os.path.exists(parent / ".git")), None)
    if root is None:
        return set()
    # In a linked worktree or a submodule, .git is a file that names the real directory.
    link = os.fsdecode(_read(root / ".git")).removeprefix("gitdir:").strip()
    index = _read(root / (link or ".git") / "index")
    if not index.startswith(_HEADERS):
        return set()
    prefix = re.escape(os.fsencode(directory.relative_to(root)))
    tracked = set()
    for match in islice(re.finditer(prefix + rb"/([^\0]+)", index), _PATHS_MAX):
        # A path follows its length, which tells it from the end of a longer path.
        flags = int.from_bytes(index[match.start() - 2 : match.start()])
        if flags & _LENGTH_MASK == len(match[0]):
            tracked.add(PurePath(os.fsdecode(match[1])))
    return tracked


def _read(file: Path) -> bytes:
    if not os.path.isfile(file):  # a pipe would block
        return b""
    try:
        with file.open("rb") as stream:
            return stream.read(_BYTES_MAX)
    except OSError:
        return b""
