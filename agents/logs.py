"""Serve workload logs: read and follow stdout and stderr by cursor.

Output is in ``<data dir>/allocations/<attempt>/{stdout,stderr}``. A cursor holds the attempt's epoch, and an inode and
offset per stream. Order is preserved within a stream, but only roughly between the two.

The sandboxer bounds a file by punching a hole over its oldest part, so offsets stay valid. Reading resumes at the first
whole line after a hole. A replaced or truncated file is read from the start. A raw read returns every byte that is
left, and the size of any hole before it.

The time of a line comes from the file's index (`sandboxer.output_times`).
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import stat
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec import Struct

from agents.sandboxer import output_times
from agents.sandboxer.output import STREAMS, run_starts
from agents.sandboxer.protocol import MAIN, OUTPUT_DIRECTORY, directory_name, join_name, split_name
from scheduler.model.agent_protocol import LogLine, LogsReply, LogsRequest
from scheduler.model.provisional import is_provisional

LINE_BYTES_MAX = 16 << 10
WAIT_MS_MAX = 30_000
POLL_S = 0.1
ACCURACY_S = 0.2
"""A line whose time is less certain than this also reports its earliest possible time."""
MARK_TRIES = 5
MARK_RETRY_S = 0.002

_ALLOCATION = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}\.[0-9]{1,9}(/[a-z0-9-]{1,63})?")
"""An allocation, or one of its containers."""
_CURSOR = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20}){4}")

WHOLE_FILE = range(1 << 62)
CHUNK_BYTES = 256 << 10
"""Maximum bytes read per stream and request, to keep a response well below the frame limit."""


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


class Piece(Struct, frozen=True):
    """A line, or a `partial` one that continues in the next piece. `end` is the offset after it."""

    text: str
    end: int
    partial: bool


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


def split_lines(data: bytes, *, final: bool, lines_max: int, restarts: Sequence[int] = ()) -> tuple[list[Piece], int]:
    """Return the complete lines in `data` and the number of bytes they consume.

    Lines longer than `LINE_BYTES_MAX` are split at character boundaries. Trailing bytes without a newline count as a
    line only if `final`, meaning that nothing more will be appended. A line also ends at each offset in `restarts`,
    where the output of a new process begins.
    """
    lines: list[Piece] = []
    at = 0
    while at < len(data) and len(lines) < lines_max:
        stop = min((restart for restart in restarts if at < restart <= len(data)), default=len(data))
        end = data.find(b"\n", at, min(stop, at + LINE_BYTES_MAX + 1))
        partial = end < 0 and stop - at > LINE_BYTES_MAX
        if end >= 0:
            piece, after = data[at:end].removesuffix(b"\r"), end + 1
        elif partial:
            after = at + _utf8_safe_length(data, at, LINE_BYTES_MAX)
            piece = data[at:after]
        elif final or stop in restarts:
            piece, after = data[at:stop], stop
        else:
            break
        lines.append(Piece(piece.decode("utf-8", errors="replace"), after, partial))
        at = after
    return lines, at


def _utf8_safe_length(data: bytes, at: int, length: int) -> int:
    """Return the largest size up to `length` that does not split a UTF-8 character."""
    for back in range(4):
        if data[at + length - back] & 0xC0 != 0x80:
            return length - back
    return length


ReadOutput = Callable[[LogsRequest, Cursor | None, tuple[int, ...]], Chunk | None]
"""Blocking function (request, cursor, live epochs) -> chunk, or None if there is no output."""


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
            # Liveness is read before the files. Otherwise, lines written just before an exit could be missed.
            live = self._live_epochs(split_name(request.allocation)[0])
            # A request with epoch 0 means all attempts.
            live = tuple(epoch for epoch in live if request.epoch in (0, epoch))
            found = await asyncio.to_thread(self._read, request, cursor, live)
            if found is None and not live:
                return LogsReply(request.id, (), request.cursor, True, "no-logs")
            text = encode_cursor(found.cursor) if found else request.cursor
            ended = found is not None and found.exhausted and (not live or request.run is not None)
            if ended or (found is not None and found.lines) or loop.time() >= deadline:
                current = found is None or found.exhausted
                return LogsReply(request.id, found.lines if found else (), text, ended, "", current)
            cursor = found.cursor if found else cursor
            await asyncio.sleep(min(POLL_S, max(0.0, deadline - loop.time())))


def started_ns(directory: Path) -> int:
    """Return when an attempt's directory was filled, or 0 if it has no output. This orders provisional epochs."""
    try:
        return directory.stat().st_mtime_ns if (directory / STREAMS[0]).exists() else 0
    except OSError:
        return 0


def _after(attempts: list[int], epoch: int) -> list[int]:
    """Return the attempts that followed `epoch`, whose own output may have been deleted."""
    if epoch in attempts:
        return attempts[attempts.index(epoch) + 1 :]
    return [attempt for attempt in attempts if attempt > epoch or is_provisional(epoch)]


class LogFiles:
    """Read the stdout and stderr files under an agent's data directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory / OUTPUT_DIRECTORY

    def read(self, request: LogsRequest, cursor: Cursor | None, live: tuple[int, ...]) -> Chunk | None:
        """Read one chunk (blocking). Return None if the allocation has no output on this node.

        Without a cursor, start at the newest attempt. At the end of an older attempt, continue with the next one.
        """
        attempts = [epoch for epoch in self._attempts(request.allocation) if request.epoch in (0, epoch)]
        if not attempts:
            return None
        cursor = cursor or Cursor(attempts[-1])
        while True:
            chunk = self._read_attempt(request, cursor, final=cursor.epoch not in live)
            later = [] if request.epoch else _after(attempts, cursor.epoch)
            if chunk.lines or not chunk.exhausted or not later or cursor.epoch in live:
                done = chunk.exhausted and not later
                return Chunk(chunk.lines, chunk.cursor, done)
            cursor = Cursor(later[0])

    def _attempts(self, allocation: str) -> list[int]:
        """Return the epochs that have an output directory, oldest first."""
        prefix = directory_name(allocation, 0).removesuffix("0")
        names = [entry.name for entry in _entries(self._directory) if entry.name.startswith(prefix)]
        epochs = sorted(int(name.removeprefix(prefix)) for name in names if name.removeprefix(prefix).isdigit())
        if epochs and is_provisional(epochs[-1]):
            epochs.sort(key=lambda epoch: started_ns(self._directory / directory_name(allocation, epoch)))
        return epochs

    def _read_attempt(self, request: LogsRequest, cursor: Cursor, *, final: bool) -> Chunk:
        directory, lines_max = self._directory / directory_name(request.allocation, cursor.epoch), request.lines_max
        if (main := self._directory / directory_name(join_name(request.allocation, MAIN), cursor.epoch)).is_dir():
            directory = main  # a pod's own process prints nothing
        lines: list[LogLine] = []
        positions: list[StreamPosition] = []
        exhausted = True
        final = final or request.run is not None
        spans = _spans_of(directory, request.run)
        for stream, position, span in zip(STREAMS, cursor.positions, spans, strict=True):
            line_budget = lines_max - len(lines)
            if stream == STREAMS[0] and lines_max > 1 and self._has_unread(directory, STREAMS[1], cursor.positions[1]):
                line_budget = lines_max - lines_max // 2
            new_lines, position, at_end = _read_stream(
                directory, stream, position, line_budget, final=final, raw=request.raw, span=span
            )
            lines.extend(new_lines)
            positions.append(position)
            exhausted = exhausted and at_end
        return Chunk(tuple(lines), Cursor(cursor.epoch, (positions[0], positions[1])), exhausted)

    def _has_unread(self, directory: Path, stream: str, position: StreamPosition) -> bool:
        _, _, at_end = _read_stream(directory, stream, position, 0, final=True)
        return not at_end


def _spans_of(directory: Path, run: int | None) -> list[range]:
    """Return the offsets in each stream that one run wrote, or with None, that any run wrote."""
    if run is None:
        return [WHOLE_FILE] * len(STREAMS)
    starts, ends_of_files = run_starts(str(directory)), [WHOLE_FILE.stop] * len(STREAMS)
    # The record of starts may be damaged, or too short. Too much output is better than none.
    return list(map(range, starts.get(run, [0] * len(STREAMS)), starts.get(run + 1, ends_of_files)))


def _read_stream(
    directory: Path,
    stream: str,
    position: StreamPosition,
    lines_max: int,
    *,
    final: bool,
    raw: bool = False,
    span: range = WHOLE_FILE,
) -> tuple[list[LogLine], StreamPosition, bool]:
    """Read one chunk of an output file. A file that is missing or not regular counts as empty.

    Args:
        directory: The attempt's output directory.
        stream: "stdout" or "stderr".
        position: Where the previous read ended.
        lines_max: How many lines to return at most.
        final: Nothing more will be appended, so trailing bytes without a newline count as a line.
        raw: Return the bytes as one piece, instead of lines.
        span: The offsets to which the read is limited, such as those of one run.

    Returns:
        The lines, the position for the next read, and whether there is nothing more to return for now.
    """
    try:
        fd = os.open(directory / stream, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return [], position, True
    try:
        info = os.fstat(fd)
        if not stat.S_ISREG(info.st_mode):
            return [], position, True
        was_replaced_or_truncated = position.inode != info.st_ino or position.offset > info.st_size
        requested = max(0 if was_replaced_or_truncated else position.offset, span.start)
        size = min(info.st_size, span.stop)
        offset = _next_data(fd, requested, info.st_size)
        data = os.pread(fd, max(0, min(CHUNK_BYTES, span.stop - offset)), offset)
        if data and (kept := _next_data(fd, offset, info.st_size)) > offset:  # trimmed meanwhile, so it read as zeros
            data, offset = data[kept - offset :], kept
    finally:
        os.close(fd)

    if raw:
        end = offset + len(data)
        line = LogLine(t=info.st_ctime, stream=stream, text="", data=data, skipped=offset - requested)
        return [line] if end > requested else [], StreamPosition(info.st_ino, end), end >= size

    if offset > requested:  # a hole was skipped, and it may have ended in the middle of a line
        cut = _partial_line_length(data)
        offset, data = offset + cut, data[cut:]
    is_last_chunk = offset + len(data) >= size
    starts = run_starts(str(directory)) if data else {}
    restarts = [offsets[STREAMS.index(stream)] - offset for offsets in starts.values()]
    pieces, consumed = split_lines(data, final=final and is_last_chunk, lines_max=lines_max, restarts=restarts)
    rest_awaits_newline = len(pieces) < lines_max and not final
    at_end = is_last_chunk and (consumed == len(data) or rest_awaits_newline)
    if not pieces:  # stay before a hole until there is a line that can report it
        return [], StreamPosition(info.st_ino, requested), at_end
    marks = _marks(directory / stream, [offset + piece.end for piece in pieces], info.st_ctime)
    lines = _timed_lines(stream, pieces, marks, skipped=offset - requested)
    return lines, StreamPosition(info.st_ino, offset + consumed), at_end


def _timed_lines(stream: str, pieces: list[Piece], marks: list[output_times.Mark], *, skipped: int) -> list[LogLine]:
    """Combine each line with its time. The first one reports the `skipped` bytes before it."""
    return [
        LogLine(
            t=mark.latest,
            stream=stream,
            text=piece.text,
            skipped=skipped if number == 0 else 0,
            earliest=mark.earliest if mark.latest - mark.earliest > ACCURACY_S else None,
            partial=piece.partial,
        )
        for number, (piece, mark) in enumerate(zip(pieces, marks, strict=True))
    ]


def _marks(path: Path, ends: list[int], changed: float) -> list[output_times.Mark]:
    """Return the mark of each offset in `ends`. If none can be recorded, the file's change time is the only bound."""
    data_dir = path.parents[2]
    for _ in range(MARK_TRIES):
        try:
            output_times.add_mark(str(path), output_times.last_checked(data_dir))
        except BlockingIOError:
            time.sleep(MARK_RETRY_S)
            continue
        except OSError:
            pass
        break
    marks = output_times.find_marks(str(path), ends)
    return marks + [output_times.Mark(latest=changed)] * (len(ends) - len(marks))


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
