"""Serve workload logs: read and follow stdout and stderr by cursor.

Output is in ``<data dir>/allocations/<attempt>/{stdout,stderr}``. A cursor holds the attempt's epoch, and an inode and
offset per stream. Order is preserved within a stream, but only roughly between the two.

The sandboxer bounds a file by punching a hole over its oldest part, so offsets stay valid. Reading resumes at the first
whole line after a hole. A replaced or truncated file is read from the start.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable

from msgspec import Struct

from scheduler.session import LogLine, LogsReply, LogsRequest

LINE_BYTES_MAX = 16 << 10
WAIT_MS_MAX = 30_000
POLL_S = 0.1

_ALLOCATION = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}\.[0-9]{1,9}")
_CURSOR = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20}){4}")


class StreamPosition(Struct, frozen=True):
    """Read position in one stream. Inode 0 means the beginning."""

    inode: int = 0
    offset: int = 0


class Cursor(Struct, frozen=True):
    """Read position in an allocation's output."""

    epoch: int
    positions: tuple[StreamPosition, StreamPosition] = (StreamPosition(), StreamPosition())


class Chunk(Struct, frozen=True):
    """Result of one read. `exhausted` means that everything written so far has been read."""

    lines: tuple[LogLine, ...]
    cursor: Cursor
    exhausted: bool


def encode_cursor(cursor: Cursor) -> str:
    """Encode a cursor for the API."""
    out, err = cursor.positions
    return f"{cursor.epoch}.{out.inode}.{out.offset}.{err.inode}.{err.offset}"


def decode_cursor(text: str) -> Cursor | None:
    """Decode a cursor, or return None if it is malformed."""
    if not _CURSOR.fullmatch(text):
        return None
    epoch, *rest = (int(part) for part in text.split("."))
    return Cursor(epoch, (StreamPosition(rest[0], rest[1]), StreamPosition(rest[2], rest[3])))


def split_lines(data: bytes, *, final: bool, lines_max: int) -> tuple[list[str], int]:
    """Return the complete lines in `data` and the number of bytes they consume.

    Lines longer than `LINE_BYTES_MAX` are split at character boundaries. Trailing bytes without a newline count as a
    line only if `final`, meaning that nothing more will be appended.
    """
    lines: list[str] = []
    at = 0
    while at < len(data) and len(lines) < lines_max:
        end = data.find(b"\n", at, at + LINE_BYTES_MAX + 1)
        if end >= 0:
            piece, after = data[at:end].removesuffix(b"\r"), end + 1
        elif len(data) - at > LINE_BYTES_MAX:
            after = at + _utf8_safe_length(data, at, LINE_BYTES_MAX)
            piece = data[at:after]
        elif final:
            piece, after = data[at:], len(data)
        else:
            break
        lines.append(piece.decode("utf-8", errors="replace"))
        at = after
    return lines, at


def _utf8_safe_length(data: bytes, at: int, length: int) -> int:
    """Return the largest size up to `length` that does not split a UTF-8 character."""
    for back in range(4):
        if data[at + length - back] & 0xC0 != 0x80:
            return length - back
    return length


ReadOutput = Callable[[str, Cursor | None, int, tuple[int, ...]], Chunk | None]
"""Blocking function (allocation, cursor, max lines, live epochs) -> chunk, or None if there is no output."""


class LogService:
    """Answer log requests, with long polling.

    `live_epochs(allocation)` returns the attempts that are starting or running. It is called *before* the files are
    read, so a reply never says "ended" while more output could still arrive.
    """

    def __init__(self, read: ReadOutput, live_epochs: Callable[[str], tuple[int, ...]]) -> None:
        self._read = read
        self._live_epochs = live_epochs

    async def handle(self, request: LogsRequest) -> LogsReply:
        """Return the lines after the request's cursor, waiting up to `wait_ms` for the first one.

        The reply's error can be ``bad-allocation``, ``bad-cursor`` or ``no-logs`` (no output on this node).
        """
        if not _ALLOCATION.fullmatch(request.allocation):
            return LogsReply(request.id, (), request.cursor, True, "bad-allocation")
        cursor = decode_cursor(request.cursor) if request.cursor else None
        if request.cursor and cursor is None:
            return LogsReply(request.id, (), request.cursor, True, "bad-cursor")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(request.wait_ms, WAIT_MS_MAX) / 1000
        while True:
            live = self._live_epochs(request.allocation)
            found = await asyncio.to_thread(self._read, request.allocation, cursor, request.lines_max, live)
            if found is None and not live:
                return LogsReply(request.id, (), request.cursor, True, "no-logs")
            text = encode_cursor(found.cursor) if found else request.cursor
            ended = found is not None and found.exhausted and not live
            if ended or (found is not None and found.lines) or loop.time() >= deadline:
                current = found is None or found.exhausted
                return LogsReply(request.id, found.lines if found else (), text, ended, "", current)
            cursor = found.cursor if found else cursor
            await asyncio.sleep(min(POLL_S, max(0.0, deadline - loop.time())))
