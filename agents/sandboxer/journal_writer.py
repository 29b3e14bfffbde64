from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
from typing import Final, NoReturn

from agents.sandboxer import adoption, journal_file, linux
from agents.sandboxer.journal_file import JournalError, lock, torn_bytes, write_all

RECORD: Final = b"J"
TRACE: Final = b"T"
READY: Final = b"R"
DURABLE: Final = b"D"
FAILED: Final = b"F"
MESSAGE_BYTES_MAX: Final = 128 << 10
BATCH_MAX: Final = 512
COMPACT_BYTES: Final = 1 << 20
"""The journal is compacted when it exceeds this size, and again whenever it has grown fourfold."""


class JournalWriter:
    """The child process that appends to, syncs and compacts the journal, and writes the trace."""

    def __init__(self, sock: socket.socket, path: str, trace_path: str | None) -> None:
        self._sock = sock
        self._path = path
        self._trace_path = trace_path
        self._compact_above = COMPACT_BYTES

    def run(self) -> NoReturn:
        """Write until the sandboxer disconnects, then exit the process."""
        status = 1
        try:
            self._detach()
            self._serve(*self._open())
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
        kept = self._sock.fileno()
        os.closerange(3, kept)
        os.closerange(kept + 1, os.sysconf("SC_OPEN_MAX"))
        linux.set_name("skerry-journal")

    def _open(self) -> tuple[int, int]:
        journal = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        lock(journal, self._path)
        size = os.fstat(journal).st_size
        tail = os.pread(journal, min(size, MESSAGE_BYTES_MAX), max(0, size - MESSAGE_BYTES_MAX))
        if torn := torn_bytes(tail):
            os.ftruncate(journal, size - torn)
        trace = -1
        if self._trace_path is not None:
            trace = os.open(self._trace_path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
        return journal, trace

    def _serve(self, journal: int, trace: int) -> None:
        self._sock.send(READY)
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        while True:
            poll.poll()
            lines, traced, last, ended = self._receive_batch()
            if traced and trace >= 0:
                with contextlib.suppress(OSError):  # a failed trace write must not affect workloads
                    os.write(trace, b"".join(traced))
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
        contents = journal_file.parse(os.pread(journal, os.fstat(journal).st_size, 0))
        with contextlib.suppress(OSError):
            new = journal_file.replace(self._path, adoption.compact_records(contents.records))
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
                message = self._sock.recv(MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return lines, traced, last, False
            except ConnectionError:
                message = b""
            if not message:
                return lines, traced, last, True
            if message[:1] == RECORD:
                sequence, _, line = message[1:].partition(b" ")
                lines.append(line)
                last = int(sequence)
            else:
                traced.append(message[1:])
        return lines, traced, last, False
