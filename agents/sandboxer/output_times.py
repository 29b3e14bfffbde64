"""Record when each part of an output file was written.

Workloads write their output files directly, so no process sees a line go by and could stamp it. A copying process
could, but a workload would block or die with it. Instead, each file has an index of marks. A mark says that the bytes
from the previous mark up to `end` were written between two times.

The sandboxer adds a mark to every file that has grown, ten times a second. It then sets the modification time of the
`CHECKED` file, which promises that all earlier output has a mark. While the sandboxer is down that time stands still,
so the next mark is wide but true. A reader that is ahead of the sandboxer adds the mark itself, and later reads agree
with it.
"""

from __future__ import annotations

import bisect
import contextlib
import fcntl
import os
import struct
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from agents.sandboxer.linux import syscalls

SUFFIX: Final = ".times"
CHECKED: Final = "output-checked"
"""A file in the agent's data directory."""
INDEX_BYTES_MAX: Final = 4 << 20
"""The older half of a larger index is dropped. The rest covers at least 65,536 writes."""
_RECORD: Final = struct.Struct("<QddQ")
_CHECKSUM_BYTES: Final = 256


class Mark(NamedTuple):
    """The bytes before offset `end` were written between two Unix times. An `earliest` of 0 means unknown."""

    end: int = 0
    earliest: float = 0.0
    latest: float = 0.0
    checksum: int = 0
    """A checksum of the last bytes before `end`. It shows whether the file was truncated and has grown again."""


def last_checked(data_dir: str | os.PathLike[str]) -> float:
    """Return the Unix time before which all output has a mark, or 0."""
    try:
        return os.stat(os.path.join(data_dir, CHECKED)).st_mtime
    except OSError:
        return 0.0


def create_index(path: str) -> None:
    """Create the index of the output file `path`, unless it exists."""
    os.close(os.open(path + SUFFIX, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))


def add_mark(path: str, checked: float) -> None:
    """Mark the unmarked end of the output file `path`, which was written after the Unix time `checked`.

    Raises:
        BlockingIOError: Another process is adding a mark. Waiting is not safe, because that process may be stopped.
        OSError: The file has no index, or the disk is full.
    """
    with open(path + SUFFIX, "r+b", buffering=0) as index_file, open(path, "rb", buffering=0) as output_file:
        index, output = index_file.fileno(), output_file.fileno()
        fcntl.flock(index, fcntl.LOCK_EX | fcntl.LOCK_NB)
        count = os.fstat(index).st_size // _RECORD.size
        last = _read_mark(index, count - 1) if count else Mark()
        info = os.fstat(output)
        if info.st_size < last.end or _checksum(output, last.end) != last.checksum:
            os.ftruncate(index, 0)
            count, last = 0, Mark()
        if info.st_size == last.end:
            return
        # Unlike the modification time, the change time cannot be set by the workload.
        mark = Mark(info.st_size, min(checked, info.st_ctime), info.st_ctime, _checksum(output, info.st_size))
        offset, half = count * _RECORD.size, INDEX_BYTES_MAX // 2
        if offset >= INDEX_BYTES_MAX and offset % half == 0:
            try:
                syscalls.punch_hole(index, 0, offset - half)
            except OSError:
                os.ftruncate(index, 0)
                offset, mark = 0, mark._replace(earliest=0.0)
        os.pwrite(index, _RECORD.pack(*mark), offset)


def find_marks(path: str, ends: Sequence[int]) -> list[Mark]:
    """Return the mark of each of the ascending offsets `ends`. The result stops before the first unmarked offset."""
    marks: list[Mark] = []
    with contextlib.suppress(OSError), open(path + SUFFIX, "rb", buffering=0) as index_file:
        index = index_file.fileno()
        numbers = range(os.fstat(index).st_size // _RECORD.size)
        number, mark = -1, Mark()
        for end in ends:
            if mark.end < end:
                number += 1
                mark = _read_mark(index, number)
            if mark.end < end:
                number = bisect.bisect_left(numbers, end, lo=number, key=lambda n: _read_mark(index, n).end)
                mark = _read_mark(index, number)
                if number and not _read_mark(index, number - 1).end:  # the offset's own mark may have been dropped
                    mark = mark._replace(earliest=0.0)
            if mark.end < end:
                break
            marks.append(mark)
    return marks


def _read_mark(index: int, number: int) -> Mark:
    """Return a mark, or an empty one from a hole or from beyond the end of the index."""
    data = os.pread(index, _RECORD.size, number * _RECORD.size)
    return Mark(*_RECORD.unpack(data)) if len(data) == _RECORD.size else Mark()


def _checksum(output: int, end: int) -> int:
    start = max(0, end - _CHECKSUM_BYTES)
    return zlib.crc32(os.pread(output, end - start, start))
