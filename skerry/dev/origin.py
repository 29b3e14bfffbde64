"""Tell a development cluster's own directory from one that came with a project.

A cluster's files name programs to run, processes to kill and paths to delete, so checking them one by one would never
be complete. Instead, a new directory records when the kernel created its lock file. No archive or repository can set
that time (ctime), or know it in advance.
"""

from __future__ import annotations

import contextlib
import shlex
import stat
from pathlib import Path

from cluster.errors import StoreError
from cluster.runtime.disk import RealDisk
from cluster.runtime.files import replace_file
from raft.storage.identity import IDENTITY_NAME, read_identity
from skerry.client.discovery import DEV_LOCK
from skerry.errors import DevError

ORIGIN = "origin"
FIRST_MARKED_FORMAT = 18
"""That of 0.4.0."""


def mark_origin(directory: Path) -> None:
    """Record that a new cluster was created in `directory`. Raises OSError."""
    (directory / DEV_LOCK).touch(0o600)
    replace_file(directory / ORIGIN, _stamp(directory))


def check_origin(directory: Path, format: int | None) -> None:
    """Raise DevError unless the cluster was created in this very directory. It must have passed `check_output`.

    A directory from before `FIRST_MARKED_FORMAT` has no mark. It gets one if its other files prove the same.
    """
    with contextlib.suppress(OSError), (directory / ORIGIN).open("rb") as file:
        if file.read(64) == _stamp(directory):
            return
    if format is not None and format < FIRST_MARKED_FORMAT and _was_created_here(directory):
        replace_file(directory / ORIGIN, _stamp(directory), is_durable=True)  # before the plan gets a newer format
        return
    lock, origin = (shlex.quote(str(directory / name)) for name in (DEV_LOCK, ORIGIN))
    raise DevError(
        f"{directory} may have been copied from elsewhere, and a cluster's files can run any command",
        hint=f"pass another --dir. If you created this cluster yourself, confirm that as its owner: "
        f"touch {lock} && stat -c %.9Z {lock} >{origin}",
    )


def _was_created_here(directory: Path) -> bool:
    """Return whether an unmarked directory has two properties that a project's files cannot be given.

    Its replicas are bound to the file system and inode of their directories. Some file systems make those guessable.
    So its lock must also be private, which Git cannot record, and have its first modification time, which tar resets.
    """
    try:
        lock = (directory / DEV_LOCK).lstat()
        bound = [_is_bound(file.parent) for file in directory.glob(f"n*/{IDENTITY_NAME}")]
    except (OSError, StoreError):
        return False
    is_lock_original = stat.S_IMODE(lock.st_mode) == 0o600 and lock.st_mtime_ns == lock.st_ctime_ns
    return is_lock_original and bool(bound) and all(bound)


def _is_bound(replica: Path) -> bool:
    with contextlib.closing(RealDisk(replica)) as disk:
        identity = read_identity(disk)
        return identity is not None and identity.inode == disk.inode()


def _stamp(directory: Path) -> bytes:
    return b"%d.%09d\n" % divmod((directory / DEV_LOCK).lstat().st_ctime_ns, 10**9)
