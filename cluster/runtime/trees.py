"""Remove directory trees, whatever a workload or an image has left in them.

`shutil.rmtree` recurses, so a deep tree breaks it. ``rm --one-file-system`` deletes through a bind mount of the same
file system, and needs permission on every directory. This file also runs as a script, and so imports nothing of ours.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys

_CONTENTS = "--contents"


def remove_tree(path: str | os.PathLike[str], *, ignore_errors: bool = False, keep_top: bool = False) -> None:
    """Remove a file, a link or a directory of any depth, if it exists. No link is followed, and no mount is entered.

    Args:
        path: What to remove. Links in its parents are followed.
        ignore_errors: Raise nothing.
        keep_top: Only empty the directory.

    Raises:
        OSError: Something is left, such as a mount point. This is the first error; the rest has been removed.
    """
    removal = _Removal()
    try:
        if keep_top or removal.remove_unless_populated(os.fspath(path)):
            removal.empty(os.fspath(path))
            if not keep_top:
                os.rmdir(path)
    except OSError as error:
        removal.note(error)
    if removal.error is not None and not ignore_errors:
        raise OSError(removal.error.errno, removal.error.strerror, os.fspath(path))


def removal_command(*paths: str | os.PathLike[str], keep_top: bool = False) -> list[str]:
    """Return a command that calls `remove_tree`, for a caller that must not block or needs a deadline."""
    options = [_CONTENTS] if keep_top else []
    return [sys.executable, "-I", "-S", __file__, *options, *map(os.path.abspath, paths)]


class _Removal:
    """A depth-first walk with one open directory, so that neither PATH_MAX nor the limit on descriptors applies."""

    def __init__(self) -> None:
        self.error: OSError | None = None
        self._directory: int | None = None

    def note(self, error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            self.error = self.error or error

    def remove_unless_populated(self, name: str) -> bool:
        """Remove an entry of the open directory. Return True if it is a directory that must be emptied first."""
        try:
            try:
                os.unlink(name, dir_fd=self._directory)
            except IsADirectoryError:
                os.rmdir(name, dir_fd=self._directory)  # a mount point gives EBUSY, even if it has entries
        except OSError as error:
            if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
                return True
            self.note(error)
        return False

    def empty(self, top: str) -> None:
        """Remove everything below `top`. Raises OSError if the walk cannot go on."""
        try:
            # For each level down to the open directory: its identity, and its populated subdirectories.
            levels = [(self._enter(top), self._remove_leaves())]
            while levels[-1][1] or len(levels) > 1:
                if populated := levels[-1][1]:
                    try:
                        identity = self._enter(populated[-1])
                    except OSError as error:
                        self.note(error)
                        populated.pop()
                        continue
                    levels.append((identity, self._remove_leaves()))
                    continue
                levels.pop()
                parent, populated = levels[-1]
                # If a workload has moved this directory, ".." may be outside the tree.
                if not os.path.samestat(self._open("..", self._directory), parent):
                    raise OSError(errno.ESTALE, "A directory was moved during its removal")
                self.remove_unless_populated(populated.pop())
        finally:
            if self._directory is not None:
                os.close(self._directory)

    def _remove_leaves(self) -> list[str]:
        return [name for name in os.listdir(self._directory) if self.remove_unless_populated(name)]

    def _enter(self, name: str) -> os.stat_result:
        handle = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self._directory)
        try:
            mode = os.fstat(handle).st_mode
            if mode & stat.S_IRWXU != stat.S_IRWXU:
                with contextlib.suppress(OSError):  # root does not need it
                    os.chmod(f"/proc/self/fd/{handle}", mode | stat.S_IRWXU)  # fchmod needs more than O_PATH
            return self._open(".", handle)
        finally:
            os.close(handle)

    def _open(self, name: str, base: int | None) -> os.stat_result:
        opened = os.open(name, os.O_RDONLY | os.O_DIRECTORY, dir_fd=base)
        if self._directory is not None:
            os.close(self._directory)
        self._directory = opened
        return os.fstat(opened)


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        if argument != _CONTENTS:
            remove_tree(argument, ignore_errors=True, keep_top=_CONTENTS in sys.argv)
