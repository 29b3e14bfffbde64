"""Notice when a process overwrites what it wrote before, as a script does that uses ``>`` twice.

No event of the kernel tells a truncation from a write. So fanotify(7) holds back each open until the end of the file
has been noted in an extended attribute, which follows the file when it is moved. That needs root. If the agent exits,
the kernel lets all opens through.
"""

from __future__ import annotations

import contextlib
import functools
import os
import struct
import threading
import zlib
from pathlib import Path
from typing import Final

from agents.sandboxer.linux import syscalls

_INIT_FLAGS: Final = 0x1 | 0x4 | 0x10  # FAN_CLOEXEC, FAN_CLASS_CONTENT and FAN_UNLIMITED_QUEUE
_WATCHED: Final = 0x1_0000 | 0x800_0000  # FAN_OPEN_PERM and FAN_EVENT_ON_CHILD
_EVENT: Final = struct.Struct("=16xi4x")
"""The descriptor in ``fanotify_event_metadata``."""
_RESPONSE: Final = struct.Struct("=iI")
_ALLOW: Final = 1
_ATTRIBUTE: Final = "trusted.skerry.end"
_END: Final = struct.Struct("=QI")
"""A file's size, and the checksum of up to `_TAIL_BYTES` before that offset."""
_TAIL_BYTES: Final = 16 << 10


def watch(directory: Path) -> None:
    """Follow the opens of a directory's files until it is deleted, if this process may."""
    with contextlib.suppress(OSError):
        syscalls.fanotify_add_mark(_group(), directory, _WATCHED)


def is_intact(fd: int) -> bool | None:
    """Return whether a file still has all that it had whenever it was opened, or None if that was not noted."""
    try:
        noted = os.getxattr(fd, _ATTRIBUTE)
    except OSError:
        return None
    return len(noted) == _END.size and noted == _end_at(fd, _END.unpack(noted)[0])


def _end_at(fd: int, size: int) -> bytes:
    length = min(size, _TAIL_BYTES)
    return _END.pack(size, zlib.crc32(os.pread(fd, length, size - length)))


@functools.cache
def _group() -> int:
    # Without O_NONBLOCK, a member's FIFO or lease would block the thread.
    group = syscalls.fanotify_init(_INIT_FLAGS, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    threading.Thread(target=_serve, args=(group,), name="assertion-opens", daemon=True).start()
    return group


def _serve(group: int) -> None:
    while True:
        with contextlib.suppress(OSError):  # the kernel could not open the file, and has answered by itself
            [fd] = _EVENT.unpack(os.read(group, _EVENT.size))
            _note_end(fd)
            try:
                os.write(group, _RESPONSE.pack(fd, _ALLOW))
            finally:
                os.close(fd)


def _note_end(fd: int) -> None:
    try:
        if is_intact(fd) is not False:
            os.setxattr(fd, _ATTRIBUTE, _end_at(fd, os.fstat(fd).st_size))
        else:  # the next write could restore the end that was noted
            os.setxattr(fd, _ATTRIBUTE, b"overwritten")
    except OSError:
        with contextlib.suppress(OSError):
            os.removexattr(fd, _ATTRIBUTE)
