"""Keep Skerry from following the links in someone else's project.

Git and tar restore links as the user who runs them, so a link's owner does not show who made it. Its place does. A link
is followed if the system provides it, or if it is part of the working, home or temporary directory's path. Any other
link is refused. A path is checked once, where it enters a command, so that the code that writes below it stays plain.
This does not stop another user who can change the directory while the command runs.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cluster.errors import UnsafePath

DEPTH: Final = 3
"""How many levels of a directory are searched by default. Further down, a cluster keeps its workloads' own links."""
_SYSTEM_DIRECTORIES: Final = ("/", "/dev", "/home", "/run", "/var", "/var/lib", "/var/log")
"""The machine owns the entries of these. That does not hold further down: CI systems keep projects below /var/lib."""
_OWN_DIRECTORIES: Final = ("PWD", "HOME", "TMPDIR")


def check_output(path: Path, depth: int = DEPTH) -> None:
    """Check that writing to a file, or up to `depth` levels into a directory, reaches only what the path names.

    The path need not exist. Other problems, such as a missing permission, are left to the writer.

    Raises:
        UnsafePath: It leads through a link that may have been planted, or is or holds a link or a special file.
    """
    own = [Path(os.environ.get(variable, "/")) for variable in _OWN_DIRECTORIES]
    # A relative path stays relative, as the writer uses it: this user may be unable to enter the directories above.
    named = reached = Path()
    is_system = False
    for part in path.parts:
        named, entry = named / part, reached / part
        is_system = str(reached) in _SYSTEM_DIRECTORIES or reached.is_relative_to("/proc")
        is_trusted = is_system or any(directory.is_relative_to(named) for directory in own)
        is_link = os.path.islink(entry)
        reached = Path(os.path.realpath(entry) if is_link else os.path.normpath(entry))
        if is_link and not is_trusted:
            hint = f"remove it, or if you made it, name its target instead: {reached}"
            raise UnsafePath(f"{named} is a symbolic link, and Skerry does not write through one", hint=hint)
    if is_system and not os.path.isdir(reached):  # such as /dev/stdout
        return
    for found, kind in irregular_files(reached, depth):
        raise UnsafePath(f"{found} is {kind}, so Skerry does not write to {path}", hint="remove it, or use a new path")


def irregular_files(path: Path, depth: int, *, allows_hard_links: bool = False) -> Iterator[tuple[Path, str]]:
    """Yield the links, pipes and devices at `path` or up to `depth` levels below, each with a phrase for its kind.

    Sockets do not count, because they cannot be opened. A directory counts if its entries can be used but not listed.
    """
    with contextlib.suppress(OSError):  # nothing can be opened there either
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            yield path, "a symbolic link"
        elif stat.S_ISREG(status.st_mode):
            if status.st_nlink > 1 and not allows_hard_links:
                yield path, "a file with several hard links"
        elif stat.S_ISDIR(status.st_mode):
            if depth and os.access(path, os.X_OK) and not os.access(path, os.R_OK):
                yield path, "a directory that cannot be listed"
            for entry in path.iterdir() if depth else ():
                yield from irregular_files(entry, depth - 1, allows_hard_links=allows_hard_links)
        elif not stat.S_ISSOCK(status.st_mode):
            yield path, "a pipe or a device"
