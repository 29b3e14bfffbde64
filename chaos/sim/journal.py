from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from agents.sandboxer import protocol
from agents.sandboxer.journal import RESTART_S
from agents.sandboxer.journal_file import Contents, Record, encode_record, parse, torn_bytes
from agents.sandboxer.journal_writer import BATCH_MAX
from chaos.sim.host import SimProcess, ProcessHost, SimHost
from chaos.sim.small_files import read_file, replace_file
from raft.protocols import Disk, File

SANDBOXER_DIRECTORY: Final = "sandboxer"
JOURNAL_LATENCY_NS: Final = 40_000
"""One-way latency between the sandboxer and its journal writer."""


def read_journal(disk: Disk) -> Contents:
    """Read and parse the journal on a simulated disk."""
    return parse(read_file(disk, protocol.JOURNAL_NAME) or b"")


def rewrite_journal(disk: Disk, records: list[Record]) -> None:
    """Atomically replace the journal on a simulated disk."""
    replace_file(disk, protocol.JOURNAL_NAME, b"".join(encode_record(record) for record in records))


class SimJournal:
    """The sandboxer's side of the journal.

    As in production, a child process does the writing. It finishes the records it has received even if the sandboxer
    dies. After a write error it exits and is restarted, and the sandboxer rejects new starts in the meantime.

    Args:
        machine: The machine whose disk holds the journal.
        context: The sandboxer's context.
        durable: Called with the highest durable sequence number.
        failed: Called with the reason when writing fails.
        recovered: Called when writing works again.
    """

    pid = 0

    def __init__(
        self,
        machine: SimHost,
        context: Context,
        *,
        durable: Callable[[int], None],
        failed: Callable[[str], None],
        recovered: Callable[[], None],
    ) -> None:
        self._machine = machine
        self._context = context
        self._on_durable, self._on_failed, self._on_recovered = durable, failed, recovered
        self._unacknowledged: deque[tuple[int, bytes]] = deque()
        self._broken = False
        self._child: JournalWriter | None = None
        self.process: SimProcess | None = None
        """The current or most recent writer process."""

    def append(self, sequence: int, record: Record) -> None:
        """Queue a record for writing."""
        item = (sequence, encode_record(record))
        self._unacknowledged.append(item)
        if self._child is not None:
            self._child.send(item)

    def open(self) -> None:
        """Start a writer and resend all unacknowledged records."""
        child = self._child = JournalWriter(self)
        self.process = self._machine.spawn("journal", child.main)
        for item in self._unacknowledged:
            child.send(item)

    def close(self) -> None:
        """Let the writer exit once it has written everything."""
        if self._child is not None:
            self._child.on_parent_exit()
            self._child = None

    def post(self, child: JournalWriter, kind: str, value: Any) -> None:
        """Deliver a message from the writer to the sandboxer after the IPC latency."""
        loop = self._machine.world.loop
        loop.at(loop.now + JOURNAL_LATENCY_NS, self._on_message, child, kind, value, context=self._context)

    def _on_message(self, child: JournalWriter, kind: str, value: Any) -> None:
        if child is not self._child:
            return
        if kind == "durable":
            while self._unacknowledged and self._unacknowledged[0][0] <= value:
                self._unacknowledged.popleft()
            self._on_durable(value)
        elif kind == "ready" and self._broken:
            self._broken = False
            self._on_recovered()
        elif kind == "failed":
            self._child = None
            if not self._broken:
                self._broken = True
                self._on_failed(value)
            self._machine.world.loop.call_later(RESTART_S, self._reopen, context=self._context)

    def _reopen(self) -> None:
        if self._child is None:
            self.open()


class JournalWriter:
    """One incarnation of the journal writer process."""

    def __init__(self, parent: SimJournal) -> None:
        self._parent = parent
        self._queue: deque[tuple[int, bytes]] = deque()
        self._parent_gone = False
        self._file: File | None = None
        self._size = 0
        self._busy = False
        self._host: ProcessHost
        self._worker: Any = None
        self._done: Any = None

    async def main(self, host: ProcessHost) -> None:
        """Write records until the sandboxer exits."""
        self._host = host
        self._done = host.machine.world.loop.create_future()
        self._worker = host.threads.worker("journal", self._write, _noop)
        self._worker.start()
        self._worker.submit(True)
        self._busy = True
        await self._done

    def send(self, item: tuple[int, bytes]) -> None:
        """Queue a record. It is written even if the sandboxer dies."""
        self._queue.append(item)
        self._advance()

    def on_parent_exit(self) -> None:
        """Write the remaining records and exit."""
        self._parent_gone = True
        self._advance()

    def _advance(self) -> None:
        if self._worker is None or self._busy or self._done.done():
            return
        if self._queue:
            self._busy = True
            self._worker.submit(False)
        elif self._parent_gone:
            self._end()

    def _write(self, first: bool) -> None:
        """Open the file or write one batch, in the writer's thread."""
        self._busy = False
        try:
            if first:
                self._open()
            elif self._queue:
                self._batch()
        except OSError as error:
            self._parent.post(self, "failed", str(error))
            self._queue.clear()
            self._end()
            return
        self._advance()

    def _open(self) -> None:
        disk = self._host.disk(SANDBOXER_DIRECTORY)
        data = read_file(disk, protocol.JOURNAL_NAME) or b""
        if torn := torn_bytes(data):
            replace_file(disk, protocol.JOURNAL_NAME, data[:-torn])
        self._file = disk.open(protocol.JOURNAL_NAME, create=True)
        disk.sync_directory()
        self._size = self._file.size()
        self._parent.post(self, "ready", None)

    def _batch(self) -> None:
        assert self._file is not None, "opened first"
        batch = [self._queue.popleft() for _ in range(min(BATCH_MAX, len(self._queue)))]
        data = b"".join(line for _, line in batch)
        self._file.write_at(self._size, data)
        self._size += len(data)
        self._file.sync()
        self._parent.post(self, "durable", batch[-1][0])

    def _end(self) -> None:
        if not self._done.done():
            self._done.set_result(None)


def _noop() -> None:
    """Do nothing."""
