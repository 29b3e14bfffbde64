"""Tell a development cluster's own directory from one that came with a project.

A cluster's files name programs to run, processes to kill and paths to delete, so checking them one by one would never
be complete. Instead, a new directory records when the kernel created its lock file. No archive or repository can set
that time (ctime), or know it in advance.
"""

from __future__ import annotations

import contextlib
import shlex
from pathlib import Path

from cluster.runtime.files import replace_file
from skerry.client.discovery import DEV_LOCK
from skerry.errors import DevError

ORIGIN = "origin"


def mark_origin(directory: Path) -> None:
    """Record that a new cluster was created in `directory`. Raises OSError."""
    (directory / DEV_LOCK).touch(0o600)
    replace_file(directory / ORIGIN, _stamp(directory))


def check_origin(directory: Path) -> None:
    """Raise DevError unless `mark_origin` ran on this very directory. It must have passed `check_output`."""
    with contextlib.suppress(OSError), (directory / ORIGIN).open("rb") as file:
        if file.read(64) == _stamp(directory):
            return
    lock, origin = (shlex.quote(str(directory / name)) for name in (DEV_LOCK, ORIGIN))
    raise DevError(
        f"{directory} may have been copied from elsewhere, and a cluster's files can run any command",
        hint=f"delete it, or pass another --dir. If you created this cluster yourself, confirm that as its owner: "
        f"touch {lock} && stat -c %.9Z {lock} >{origin}",
    )


def _stamp(directory: Path) -> bytes:
    return b"%d.%09d\n" % divmod((directory / DEV_LOCK).lstat().st_ctime_ns, 10**9)
