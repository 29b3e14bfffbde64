"""The one check for a local file that a Compose file or a scenario names.

Such a document often comes from someone else's repository, and the files that it names end up in the cluster. A path
is therefore judged by where its links lead. System paths, devices and pipes are refused. Callers warn about a file
outside the project, and keep a private file out of config maps, which every read token of the namespace can read.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from msgspec import Struct, field

_KERNEL_PATHS: Final = ("/proc", "/sys")
_SYSTEM_PATHS: Final = ("/dev", "/run", "/var/run", "/var/log", "/var/lib/docker", "/lib/modules", "/usr/lib/modules")
"""A container that mounts these wants to watch or control its machine. A project may be below one, as in /run/media."""
_LINKS_MAX: Final = 40
"""As in Linux."""
_TIME_ZONE_PATHS: Final = (Path("/etc/localtime"), Path("/etc/timezone"), Path("/usr/share/zoneinfo"))
"""Many Compose files mount these, and a container's own will do."""


class FileRefused(Exception):
    """A local file may not or cannot be read. The message says why."""


class FileUnreachable(FileRefused):
    """A path is allowed, but this user may not enter a directory above it."""


class LocalFile(Struct, frozen=True):
    """A path that has passed `check_path`: a regular file, a directory or nothing."""

    path: Path
    """Without symbolic links."""
    mode: int
    """0 if it does not exist."""
    is_outside: bool
    is_private: bool
    """Whether it is hidden from other users who can read the project."""

    @property
    def warning(self) -> str:
        """What to tell the user about reading it, or ""."""
        return f"{self.path} is read from outside the project's directory" if self.is_outside and self.mode else ""

    def read(self, bytes_max: int) -> bytes:
        """Return up to one byte more than `bytes_max`. Raises FileRefused."""
        if stat.S_ISDIR(self.mode):
            raise FileRefused(f"{self.path} is not a regular file")
        try:
            # It may have been replaced by a link or a pipe since the check.
            with open(os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as stream:
                return stream.read(bytes_max + 1)
        except OSError as error:
            raise FileRefused(f"cannot read {self.path}: {error.strerror}") from None


class LocalReads(Struct):
    """What some documents have taken from this machine."""

    paths: set[Path] = field(default_factory=set)
    """Files and directories, without symbolic links."""
    variables: set[str] = field(default_factory=set)
    """The names of environment variables."""
    secret_contents: set[str] = field(default_factory=set)
    """The values of the variables that became secrets."""


READS: Final[ContextVar[LocalReads | None]] = ContextVar("reads", default=None)


@contextlib.contextmanager
def recording_reads() -> Iterator[LocalReads]:
    """Record what the block reads. `check_path` records the paths itself, so that no new field can be forgotten."""
    reads = LocalReads()
    token = READS.set(reads)
    try:
        yield reads
    finally:
        READS.reset(token)


def shared_paths() -> list[Path]:
    """Return the paths of the host that ``docker/skerry`` has mounted. The list is empty without that script."""
    return [Path(path) for path in os.environ.get("SKERRY_SHARED_PATHS", "").split(":") if path]


def check_path(path: Path, project: Path) -> LocalFile:
    """Resolve and check a path that a document in the directory `project` names. Raises FileRefused."""
    if "\0" in str(path):
        raise FileRefused("a path cannot contain a null character")
    real, home = Path(os.path.realpath(path)), Path(os.path.realpath(project))
    is_outside = not real.is_relative_to(home)
    refused = [*_KERNEL_PATHS, *(system for system in _SYSTEM_PATHS if is_outside or not home.is_relative_to(system))]
    for name in (real, *_links_in(path)):
        if name == Path("/") or any(map(name.is_relative_to, refused)):
            raise FileRefused(f"{name} belongs to the node; workloads never get privileges on it")
    shared = shared_paths()
    if any(map(home.is_relative_to, shared)) and not any(map(real.is_relative_to, [*shared, *_TIME_ZONE_PATHS])):
        # The host's file would seem to be missing, or the container's would be taken for it.
        raise FileRefused(f"{real} is not shared with Skerry's container; add it to SKERRY_SHARE=PATH:PATH")
    try:
        mode = real.stat().st_mode
        directory_modes = [parent.stat().st_mode for parent in real.parents if not home.is_relative_to(parent)]
    except (FileNotFoundError, NotADirectoryError):
        return LocalFile(real, 0, is_outside, is_private=False)
    except PermissionError as error:
        raise FileUnreachable(f"cannot read {real}: {error.strerror}") from None
    except OSError as error:
        raise FileRefused(f"cannot read {real}: {error.strerror}") from None
    if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
        raise FileRefused(f"{real} is not a regular file")
    if (reads := READS.get()) is not None:
        reads.paths.add(real)
    is_public = mode & stat.S_IROTH and all(directory & stat.S_IXOTH for directory in directory_modes)
    return LocalFile(real, mode, is_outside, is_private=not is_public)


def _links_in(path: Path) -> list[Path]:
    """Return the links that a path passes. One in /proc leads elsewhere when Compose or Docker follows it."""
    links: list[Path] = []
    reached, remaining = Path("/"), list(reversed(path.absolute().parts))
    while remaining and len(links) <= _LINKS_MAX:
        step = Path(os.path.normpath(reached / remaining.pop().replace("//", "/")))
        if os.path.islink(step):
            links.append(step)
            remaining += reversed(step.readlink().parts)
        else:
            reached = step
    return links
