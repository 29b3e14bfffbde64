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
import os
import socket
from collections import deque
from collections.abc import Callable
from typing import Final

from agents.sandboxer.journal_file import LOCK_WAIT_S, Record, encode_record
from agents.sandboxer.journal_writer import DURABLE, FAILED, MESSAGE_BYTES_MAX, READY, RECORD, TRACE, JournalWriter
from agents.sandboxer.loop import Loop

QUEUED_RECORDS_MAX: Final = 100_000
QUEUED_TRACE_LINES_MAX: Final = 10_000
RESTART_S: Final = 0.5


class Journal:
    """Send records to the writer process. Callbacks report durability, failure and recovery."""

    def __init__(
        self,
        loop: Loop,
        path: str,
        trace_path: str | None,
        *,
        durable: Callable[[int], None],
        failed: Callable[[str], None],
        recovered: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._path = path
        self._trace_path = trace_path
        self._on_durable, self._on_failed, self._on_recovered = durable, failed, recovered
        self._unsent: deque[tuple[int, bytes]] = deque()
        self._unacknowledged: deque[tuple[int, bytes]] = deque()
        self._trace_lines: deque[bytes] = deque()
        self._sock: socket.socket | None = None
        self._pid = 0
        self._broken = False
        self._closing = False

    @property
    def pid(self) -> int:
        """PID of the writer process, or 0 if it is not running."""
        return self._pid

    def append(self, sequence: int, record: Record) -> None:
        """Queue a record to be made durable. `sequence` must increase by one per record."""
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
            JournalWriter(theirs, self._path, self._trace_path).run()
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
                message = self._sock.recv(MESSAGE_BYTES_MAX)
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
            self._on_durable(sequence)
        elif kind == FAILED:
            self._fail(body.decode(errors="replace"))
        elif kind == READY and self._broken:
            self._broken = False
            self._on_recovered()

    def _fail(self, reason: str) -> None:
        if not self._broken:
            self._broken = True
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
