"""The sandboxer's write-ahead journal: file format, writer process and client.

The file has one checksummed JSON record per line. A torn last line is ignored. Other corrupt lines are counted and
skipped.

The sandboxer never blocks on the disk. `Journal` sends records to a child process, `JournalWriter`, which appends a
batch, syncs it and acknowledges the last durable sequence. Trace lines take the same path without a sync. A failed
writer is restarted, and unacknowledged records are resent, which is safe because they are idempotent. If the sandboxer
dies, the writer flushes what it received and exits.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from agents.sandboxer import adoption
from agents.sandboxer.linux import syscalls
from agents.sandboxer.loop import Loop
from agents.sandboxer.trace import TraceFiles

LOCK_WAIT_S: Final = 10.0

Record = Mapping[str, Any]

# Kinds of message between `Journal` and `JournalWriter`.
RECORD: Final = b"J"
TRACE: Final = b"T"
READY: Final = b"R"
DURABLE: Final = b"D"
FAILED: Final = b"F"
MESSAGE_BYTES_MAX: Final = 128 << 10
BATCH_MAX: Final = 512
COMPACT_BYTES: Final = 128 << 10
"""The journal is compacted when it exceeds this size, and again whenever it has grown fourfold."""

QUEUED_RECORDS_MAX: Final = 100_000
QUEUED_TRACE_LINES_MAX: Final = 10_000
STALLED_S: Final = 20
"""A journal that makes no record durable for this long counts as hung. A busy disk can take several seconds."""
RESTART_S: Final = 0.5


class JournalError(Exception):
    """The journal cannot be opened."""


@dataclass(frozen=True, slots=True)
class Contents:
    """The parsed contents of a journal file."""

    records: list[Record]
    corrupt: int
    """Number of corrupt lines, not counting a torn last line."""


def encode_record(record: Record) -> bytes:
    """Encode a record as one line: its CRC-32 in hex, a space, and the JSON."""
    body = json.dumps(record, separators=(",", ":")).encode()
    return b"%08x %s\n" % (zlib.crc32(body), body)


def parse(data: bytes) -> Contents:
    """Parse the contents of a journal file."""
    records: list[Record] = []
    corrupt = 0
    lines = data.split(b"\n")
    for number, line in enumerate(lines):
        record = _decode_record(line)
        if record is not None:
            records.append(record)
        elif line and number < len(lines) - 1:
            corrupt += 1
    return Contents(records, corrupt)


def torn_bytes(tail: bytes) -> int:
    """Return the length of an incomplete last line, which must be truncated before appending."""
    return len(tail) - (tail.rfind(b"\n") + 1)


def _decode_record(line: bytes) -> Record | None:
    checksum, _, body = line.partition(b" ")
    try:
        if len(checksum) != 8 or int(checksum, 16) != zlib.crc32(body):
            return None
        record = json.loads(body)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None


def read(path: str) -> Contents:
    """Read the journal at `path`, after any previous writer has exited. A missing file is empty.

    Raises:
        JournalError: The file is unreadable, or still locked after `LOCK_WAIT_S`.
    """
    try:
        while True:
            with open(path, "r+b") as file:
                lock(file.fileno(), path)
                if os.path.samestat(os.fstat(file.fileno()), os.stat(path)):  # otherwise it was replaced meanwhile
                    return parse(file.read())
    except FileNotFoundError:
        return Contents([], 0)
    except OSError as error:
        raise JournalError(f"{path}: {error.strerror}") from error


def rewrite(path: str, records: list[Record], *, keep_corrupt: bool) -> None:
    """Replace the journal with `records`, as `replace` does. `keep_corrupt` saves the old file as ``.damaged``."""
    if keep_corrupt:
        with contextlib.suppress(FileExistsError):
            os.link(path, f"{path}.damaged")
    os.close(replace(path, records))


def replace(path: str, records: list[Record]) -> int:
    """Replace the journal with `records`, atomically and durably. On OSError, the old file remains.

    Returns:
        The new file's descriptor, locked and open for appending.
    """
    temporary = f"{path}.new"
    fd = os.open(temporary, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        lock(fd, temporary)
        write_all(fd, b"".join(encode_record(record) for record in records))
        os.fsync(fd)
        os.rename(temporary, path)
    except OSError:
        os.close(fd)
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    return fd


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def lock(fd: int, path: str) -> None:
    """Take a POSIX lock on the file, waiting up to `LOCK_WAIT_S`. Raises JournalError."""
    if not syscalls.lock(fd, LOCK_WAIT_S):
        raise JournalError(f"{path} is still being written by another process")


def _receive(sock: socket.socket) -> bytes:
    """Return the next message, or b"" after the last one of a peer that has exited. Raises BlockingIOError."""
    try:
        return sock.recv(MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT)
    except ConnectionResetError:
        # The peer left a message unread. Linux reports that once, ahead of the messages that the peer had sent.
        return sock.recv(MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT)


class JournalWriter:
    """The child process that appends to, syncs and compacts the journal, and writes the trace."""

    def __init__(self, sock: socket.socket, path: str, trace_files: TraceFiles | None) -> None:
        self._sock = sock
        self._path = path
        self._trace_files = trace_files
        self._compact_above = COMPACT_BYTES

    def run(self) -> NoReturn:
        """Write until the sandboxer disconnects, then exit the process."""
        status = 1
        try:
            self._detach()
            self._serve(self._open())
            status = 0
        except (OSError, JournalError) as error:
            with contextlib.suppress(OSError):
                self._sock.send(FAILED + str(error).encode()[:1000], socket.MSG_NOSIGNAL)
        finally:
            os._exit(status)

    def _detach(self) -> None:
        """Ignore signals aimed at the sandboxer, and close the file descriptors inherited from it."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        signal.set_wakeup_fd(-1)
        syscalls.close_all_but(self._sock.fileno())
        syscalls.set_name("skerry-journal")

    def _open(self) -> int:
        journal = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        lock(journal, self._path)
        size = os.fstat(journal).st_size
        tail = os.pread(journal, min(size, MESSAGE_BYTES_MAX), max(0, size - MESSAGE_BYTES_MAX))
        if torn := torn_bytes(tail):
            os.ftruncate(journal, size - torn)
        return journal

    def _serve(self, journal: int) -> None:
        self._sock.send(READY)
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        while True:
            poll.poll()
            lines, traced, last, ended = self._receive_batch()
            if traced and self._trace_files is not None:
                self._trace_files.write(b"".join(traced))
            if lines:
                write_all(journal, b"".join(lines))
                os.fdatasync(journal)
                with contextlib.suppress(OSError):
                    self._sock.send(b"%s%d" % (DURABLE, last), socket.MSG_NOSIGNAL)
            if ended:
                return
            if os.fstat(journal).st_size > self._compact_above:
                journal = self._compact(journal)

    def _compact(self, journal: int) -> int:
        """Compact the journal and return its new fd. Return the old fd if that fails, as on a full disk."""
        contents = parse(os.pread(journal, os.fstat(journal).st_size, 0))
        with contextlib.suppress(OSError):
            new = replace(self._path, adoption.compact_records(contents.records))
            os.close(journal)
            journal = new
        self._compact_above = max(COMPACT_BYTES, 4 * os.fstat(journal).st_size)
        return journal

    def _receive_batch(self) -> tuple[list[bytes], list[bytes], int, bool]:
        lines: list[bytes] = []
        traced: list[bytes] = []
        last = 0
        for _ in range(BATCH_MAX):
            try:
                message = _receive(self._sock)
            except BlockingIOError:
                return lines, traced, last, False
            if not message:
                return lines, traced, last, True
            if message[:1] == RECORD:
                sequence, _, line = message[1:].partition(b" ")
                lines.append(line)
                last = int(sequence)
            else:
                traced.append(message[1:])
        return lines, traced, last, False


class Journal:
    """Send records to the writer process. Callbacks report durability, failure and recovery."""

    def __init__(
        self,
        loop: Loop,
        path: str,
        trace_files: TraceFiles | None,
        *,
        durable: Callable[[int], None],
        failed: Callable[[str], None],
        recovered: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._path = path
        self._trace_files = trace_files
        self._on_durable, self._on_failed, self._on_recovered = durable, failed, recovered
        self._unsent: deque[tuple[int, bytes]] = deque()
        self._unacknowledged: deque[tuple[int, bytes]] = deque()
        self._trace_lines: deque[bytes] = deque()
        self._sock: socket.socket | None = None
        self._pid = 0
        self._broken = False
        self._closing = False
        self._last_error = ""
        """The last failure since a record became durable. A restarted writer may fail again at its first write."""
        self._progress_ns = 0

    @property
    def pid(self) -> int:
        """PID of the writer process, or 0 if it is not running."""
        return self._pid

    @property
    def problem(self) -> str:
        """Why records do not become durable, or ""."""
        if not (self._unsent or self._unacknowledged):
            return self._last_error if self._broken else ""
        is_stalled = self._loop.now_ns() - self._progress_ns > STALLED_S * 1e9
        return self._last_error or (f"a write takes more than {STALLED_S} s" if is_stalled else "")

    def append(self, sequence: int, record: Record) -> None:
        """Queue a record to be made durable. `sequence` must increase by one per record."""
        if not (self._unsent or self._unacknowledged):
            self._progress_ns = self._loop.now_ns()
        self._unsent.append((sequence, b"%s%d %s" % (RECORD, sequence, encode_record(record))))
        if len(self._unacknowledged) + len(self._unsent) > QUEUED_RECORDS_MAX and not self._broken:
            self._fail(f"{QUEUED_RECORDS_MAX} records are waiting to be written")
        self._send()

    def trace(self, line: bytes) -> None:
        """Queue a trace line. It is dropped if the queue is full."""
        if len(self._trace_lines) < QUEUED_TRACE_LINES_MAX:
            self._trace_lines.append(TRACE + line)
            self._send()

    def open(self) -> None:
        """Fork the writer process."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._pid = os.fork()
        if self._pid == 0:
            ours.close()
            JournalWriter(theirs, self._path, self._trace_files).run()
        theirs.close()
        ours.setblocking(False)
        self._sock = ours
        self._unsent = self._unacknowledged + self._unsent
        self._unacknowledged = deque()
        self._loop.add_reader(ours.fileno(), self._readable)
        self._send()

    def close(self) -> None:
        """Flush all queued records and wait for the writer to exit."""
        self._closing = True
        if self._sock is not None:
            self._sock.setblocking(True)
            self._sock.settimeout(LOCK_WAIT_S)
            with contextlib.suppress(OSError):
                self._send_all()
            self._loop.remove(self._sock.fileno())
            self._sock.close()
            self._sock = None
        self._reap()

    def _send(self) -> None:
        if self._sock is None:
            return
        try:
            self._send_all()
        except BlockingIOError:
            self._loop.add_writer(self._sock.fileno(), self._send)
        except OSError:
            return  # `_readable` will see the disconnect
        else:
            self._loop.remove_writer(self._sock.fileno())

    def _send_all(self) -> None:
        assert self._sock is not None, "the writer must be running"
        while self._unsent:
            self._sock.send(self._unsent[0][1], socket.MSG_NOSIGNAL)
            self._unacknowledged.append(self._unsent.popleft())
        while self._trace_lines:
            self._sock.send(self._trace_lines[0], socket.MSG_NOSIGNAL)
            self._trace_lines.popleft()

    def _readable(self) -> None:
        try:
            while self._sock is not None:  # a callback may close the socket
                message = _receive(self._sock)
                if not message:
                    break
                self._on_message(message)
        except BlockingIOError:
            return
        except OSError:
            pass
        if self._sock is not None:
            self._writer_exited()

    def _on_message(self, message: bytes) -> None:
        kind, body = message[:1], message[1:]
        if kind == DURABLE:
            sequence = int(body)
            while self._unacknowledged and self._unacknowledged[0][0] <= sequence:
                self._unacknowledged.popleft()
            self._last_error, self._progress_ns = "", self._loop.now_ns()
            self._on_durable(sequence)
        elif kind == FAILED:
            self._fail(body.decode(errors="replace"))
        elif kind == READY and self._broken:
            self._broken = False
            self._on_recovered()

    def _fail(self, reason: str) -> None:
        if not self._broken:
            self._broken = True
            self._last_error = reason
            self._on_failed(reason)

    def _writer_exited(self) -> None:
        assert self._sock is not None, "the writer must be running"
        self._loop.remove(self._sock.fileno())
        self._sock.close()
        self._sock = None
        self._reap()
        if not self._closing:
            self._fail("the journal writer exited")
            self._loop.call_later(RESTART_S, self.open)

    def _reap(self) -> None:
        if self._pid:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self._pid, 0)
            self._pid = 0
