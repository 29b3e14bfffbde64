from __future__ import annotations

import errno
import os
import stat
import time
from pathlib import Path

from agents.logs import LINE_BYTES_MAX, Chunk, Cursor, StreamPosition, split_lines
from agents.sandboxer.protocol import OUTPUT_DIRECTORY, directory_name
from scheduler.session import LogLine

STREAMS = ("stdout", "stderr")
CHUNK_BYTES = 256 << 10
"""Maximum bytes read per stream and request, to keep a response well below the frame limit."""


class LogFiles:
    """Read the stdout and stderr files under an agent's data directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory / OUTPUT_DIRECTORY

    def read(self, allocation: str, cursor: Cursor | None, lines_max: int, live: tuple[int, ...]) -> Chunk | None:
        """Read one chunk (blocking). Return None if the allocation has no output on this node.

        Without a cursor, start at the newest attempt. At the end of an older attempt, continue with the next one.
        """
        attempts = self._attempts(allocation)
        if not attempts:
            return None
        cursor = cursor or Cursor(attempts[-1])
        while True:
            chunk = self._read_attempt(allocation, cursor, lines_max, final=cursor.epoch not in live)
            later = [epoch for epoch in attempts if epoch > cursor.epoch]
            if chunk.lines or not chunk.exhausted or not later or cursor.epoch in live:
                done = chunk.exhausted and not later
                return Chunk(chunk.lines, chunk.cursor, done)
            cursor = Cursor(later[0])

    def _attempts(self, allocation: str) -> list[int]:
        """Return the epochs that have an output directory, in ascending order."""
        prefix = directory_name(allocation, 0).removesuffix("0")
        names = [entry.name for entry in _entries(self._directory) if entry.name.startswith(prefix)]
        return sorted(int(name.removeprefix(prefix)) for name in names if name.removeprefix(prefix).isdigit())

    def _read_attempt(self, allocation: str, cursor: Cursor, lines_max: int, *, final: bool) -> Chunk:
        directory = self._directory / directory_name(allocation, cursor.epoch)
        lines: list[LogLine] = []
        positions: list[StreamPosition] = []
        exhausted = True
        for stream, position in zip(STREAMS, cursor.positions, strict=True):
            line_budget = lines_max - len(lines)
            if stream == STREAMS[0] and lines_max > 1 and self._has_more(directory, STREAMS[1], cursor.positions[1]):
                line_budget = lines_max - lines_max // 2
            new_lines, position, at_end = _read_stream(directory, stream, position, line_budget, final=final)
            lines.extend(new_lines)
            positions.append(position)
            exhausted = exhausted and at_end
        return Chunk(tuple(lines), Cursor(cursor.epoch, (positions[0], positions[1])), exhausted)

    def _has_more(self, directory: Path, stream: str, position: StreamPosition) -> bool:
        """Return whether `stream` has unread data."""
        _, _, at_end = _read_stream(directory, stream, position, 0, final=True)
        return not at_end


def _read_stream(
    directory: Path, stream: str, position: StreamPosition, lines_max: int, *, final: bool
) -> tuple[list[LogLine], StreamPosition, bool]:
    """Return (lines from `position` on, new position, whether the end was reached)."""
    try:
        fd = os.open(directory / stream, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return [], position, True
    try:
        info = os.fstat(fd)
        if not stat.S_ISREG(info.st_mode):
            return [], position, True
        requested = position.offset if position.inode == info.st_ino and position.offset <= info.st_size else 0
        offset = _next_data(fd, requested, info.st_size)
        data = os.pread(fd, CHUNK_BYTES, offset)
    finally:
        os.close(fd)
    if offset > requested:
        cut = _partial_line_length(data)
        offset, data = offset + cut, data[cut:]
    whole = offset + len(data) >= info.st_size
    texts, consumed = split_lines(data, final=final and whole, lines_max=lines_max)
    t = min(time.time(), info.st_mtime)
    at_end = whole and (consumed == len(data) or (lines_max > len(texts) and not final))
    return [LogLine(t, stream, text) for text in texts], StreamPosition(info.st_ino, offset + consumed), at_end


def _next_data(fd: int, offset: int, size: int) -> int:
    """Return `offset`, or the end of the punched hole that it points into."""
    try:
        return os.lseek(fd, offset, os.SEEK_DATA)
    except OSError as error:
        return size if error.errno == errno.ENXIO else offset


def _partial_line_length(data: bytes) -> int:
    """Return the length of the partial line that follows a hole, or 0 if no newline is near."""
    return data.find(b"\n", 0, LINE_BYTES_MAX) + 1


def _entries(directory: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except FileNotFoundError:
        return []
