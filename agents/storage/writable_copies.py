"""Copy the files of a config map or secret into a local volume, for ``copy_from``.

A record beside the volume lists what was copied. A file is written again only when its source has new content, so
a restart keeps the workload's own changes, including renames and deletions.

Running workloads can put a symlink or a hard link anywhere in the volume. Directories are therefore opened with
openat2(2), and a file is replaced by a rename, never opened for writing.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path, PurePath
from typing import NamedTuple

import msgspec

from agents.prestart.secret_files import File
from agents.sandboxer.linux import mounts, syscalls


class _Copy(NamedTuple):
    """The digest and mode that a file's source had, and the UID that got the copy."""

    digest: str
    mode: int
    uid: int


def update_copies(volume: Path, sub_path: str, files: Iterable[File], owner: tuple[int, int], root_uid: int) -> None:
    """Write the new and changed files, and delete those that the source no longer has. Raises OSError.

    Args:
        volume: The volume's data directory.
        sub_path: The mount's ``subPath``. Each has a record of its own, so that one volume can have several sources.
        files: The source, with paths relative to `volume`.
        owner: The host UID and GID for new files.
        root_uid: The host UID of the workloads' root.
    """
    record = volume.with_name(f"copied-{hashlib.sha256(os.fsencode(sub_path)).hexdigest()[:16]}")
    before: dict[str, _Copy] = {}
    with suppress(FileNotFoundError):
        before = msgspec.json.decode(record.read_bytes(), type=dict[str, _Copy])
    wanted = {file.path: file for file in files}
    for path in sorted(before.keys() - wanted.keys()):
        _remove(volume, PurePath(path))

    after = {}
    for path, file in wanted.items():
        digest = hashlib.sha256(file.data).hexdigest()
        copied_digest, mode, uid = before.get(path, _Copy("", 0, -1))
        if digest != copied_digest:
            _write(volume, file, owner)
            uid = owner[0]
        elif mode != file.mode:  # for example in a checkout with another umask
            _change_mode(volume, file)
        if uid == root_uid != owner[0]:
            # Root needs no ownership. Otherwise the order of the starts would decide who can use a shared copy.
            with suppress(OSError), _parent(volume, path) as parent:
                os.chown(PurePath(path).name, *owner, dir_fd=parent, follow_symlinks=False)
            uid = owner[0]
        after[path] = _Copy(digest, file.mode, uid)
    if after != before:
        _write(record.parent, File(record.name, msgspec.json.encode(after), 0o600), (-1, -1))


@contextmanager
def _parent(root: Path, path: str, *, create: bool = False) -> Iterator[int]:
    """Open the directory that holds `path`. Raises OSError if a symlink leads out of `root`."""
    open_beneath = mounts.open_or_create if create else syscalls.open_path
    with ExitStack() as stack:
        top = os.open(root, os.O_PATH)
        stack.callback(os.close, top)
        found = open_beneath(top, str(PurePath(path).parent), syscalls.RESOLVE_BENEATH)
        stack.callback(os.close, found)
        parent = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=found)  # fsync needs more than O_PATH
        stack.callback(os.close, parent)
        yield parent


def _change_mode(root: Path, file: File) -> None:
    """Give a copy its source's mode, unless the workload has left no regular file there."""
    with suppress(OSError), _parent(root, file.path) as parent:
        descriptor = os.open(PurePath(file.path).name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        try:
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                os.chmod(f"/proc/self/fd/{descriptor}", file.mode)  # fchmod needs more than O_PATH
        finally:
            os.close(descriptor)


def _remove(root: Path, path: PurePath) -> None:
    """Delete a file and the directories that this leaves empty, unless the workload has moved or replaced it."""
    with suppress(OSError):
        with _parent(root, str(path)) as parent:
            os.unlink(path.name, dir_fd=parent)
        for directory in path.parents[:-1]:
            with _parent(root, str(directory)) as parent:
                os.rmdir(directory.name, dir_fd=parent)


def _write(root: Path, file: File, owner: tuple[int, int]) -> None:
    """Replace a file durably."""
    partial = f".skerry-{secrets.token_hex(8)}"
    with _parent(root, file.path, create=True) as parent:
        descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
        try:
            with open(descriptor, "wb") as stream:
                stream.write(file.data)
                stream.flush()
                os.fchown(descriptor, *owner)
                os.fchmod(descriptor, file.mode)
                os.fsync(descriptor)
            os.rename(partial, PurePath(file.path).name, src_dir_fd=parent, dst_dir_fd=parent)
        except OSError:
            os.unlink(partial, dir_fd=parent)
            raise
        os.fsync(parent)
