"""Count how often a file was opened and written, from the events of inotify(7).

A file with one writer has lost nothing to a second ``>``. Unlike `overwrites`, this works without root.
"""

from __future__ import annotations

import contextlib
import os
import struct
import weakref
from pathlib import Path
from typing import Final

from agents.sandboxer.linux import syscalls

_MODIFY: Final = 0x2
_CLOSE_WRITE: Final = 0x8
_MOVED_FROM: Final = 0x40
_MOVED_TO: Final = 0x80
_CREATE: Final = 0x100
_DELETE: Final = 0x200
_WATCHED: Final = _MODIFY | _CLOSE_WRITE | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_OVERFLOW: Final = 0x4000
_EVENT: Final = struct.Struct("=iIII")
"""The watch, the mask, a cookie, and the length of the name that follows."""
_READ_BYTES: Final = 1 << 20


class WriterCounter:
    """Follows the files that are named after a PID."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._directories: dict[int, Path] = {}
        self._writers: dict[Path, int] = {}
        """Only the files whose creation was seen. The counts of the others would be too low."""
        self._being_written: set[Path] = set()

    def watch(self, directory: Path) -> None:
        """Follow a directory, unless the user has run out of inotify instances or watches."""
        with contextlib.suppress(OSError):
            if self._fd is None:
                self._fd = syscalls.inotify_init()
                weakref.finalize(self, os.close, self._fd)
            watch = syscalls.inotify_add_watch(self._fd, directory, _WATCHED)
            self._directories[watch] = directory

    def moved_files(self) -> dict[Path, int]:
        """Return the number of writers of each file that was moved since the last call, by its old path.

        A file is missing if its directory was not followed from the start, or if the kernel dropped events.
        """
        moved: dict[Path, int] = {}
        for path, mask in self._read_events():
            if mask & (_CREATE | _MOVED_TO):
                self._writers[path] = 0
            elif path not in self._writers:
                continue
            elif mask & _MODIFY:
                self._writers[path] += path not in self._being_written
                self._being_written.add(path)
            else:
                self._being_written.discard(path)
                if mask & (_MOVED_FROM | _DELETE):
                    moved[path] = self._writers.pop(path)
        return moved

    def _read_events(self) -> list[tuple[Path, int]]:
        events: list[tuple[Path, int]] = []
        data, offset = b"", 0
        if self._fd is not None:
            with contextlib.suppress(BlockingIOError):
                data = os.read(self._fd, _READ_BYTES)
        while offset < len(data):
            watch, mask, _, length = _EVENT.unpack_from(data, offset)
            offset += _EVENT.size + length
            name = data[offset - length : offset].rstrip(b"\0")
            if mask & _OVERFLOW:  # a lost move would add one file's writers to those of the next with its name
                self._writers.clear()
                self._being_written.clear()
                events.clear()
            elif name.isdigit():
                events.append((self._directories[watch] / name.decode(), mask))
        return events
