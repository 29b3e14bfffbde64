"""Record a process's events with Lamport and hybrid logical clocks, and write them to JSONL files.

Each line is ``{"i", "t", "n", "inc", "lc", "hlc", "k", …fields}``: index, time, node, incarnation, the two clocks and
the event kind. Traces are merged by ``(hlc, n, inc, i)``. An event reference is ``n/inc/i``, and a message ID is
``n/inc/counter``.

A background thread writes the files, so SIGKILL loses up to 50 ms of events; a missing tail proves nothing. A full or
failing disk never stops the process: events are dropped, and a note in the trace gives their number.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
from collections import deque
from pathlib import Path
from typing import Any, Protocol

import msgspec

from cluster.protocols import Rng
from cluster.runtime.clock import WallClock
from cluster.trace_codes import TRACE_VERSION

HEARTBEAT_SAMPLE_DEFAULT = 50
LEASE_SAMPLE_FACTOR = 20
"""Lease renewals are sampled this many times more often than heartbeats, because the checkers depend on them."""

PROCESS_META: dict[str, Any] = {}
"""Extra fields for the first event of each trace file, such as active mutations. Set before startup."""

CLOCK_SKEW_NS_MAX = 60 * 10**9
"""How far a received logical clock may be ahead of the local wall clock."""

_LOGICAL_BITS = 16
_INCARNATION_BYTES = 4

Record = tuple[int, int, int, int, str, dict[str, Any]]
"""(index, Unix nanoseconds, Lamport clock, hybrid clock, kind, fields)."""

ROLL_BYTES_DEFAULT = 64 << 20
FILES_MAX = 16
"""Files kept per process, so that the trace cannot fill a disk shared with the Raft log."""
OTHER_FILES_MAX = 1024
"""Files kept from other processes with the same node ID, so that a crash loop cannot fill the directory."""
BUFFER_EVENTS_MAX = 65_536
"""Events buffered for the writer thread. More are dropped and counted."""
FLUSH_INTERVAL_S = 0.05
CHUNK_EVENTS = 512
"""Events encoded per write. The GIL is released between chunks."""

COMMON_FIELDS = frozenset({"i", "t", "n", "inc", "lc", "hlc", "k"})
"""An event field with one of these names gets a trailing underscore."""
_SECRET_FIELDS = ("token", "authorization", "password", "secret")


class Sink(Protocol):
    """The destination of a process's trace records."""

    @property
    def lost(self) -> int:
        """The number of records lost."""
        ...

    def put(self, record: Record) -> object:
        """Accept a record; return a true value if it was dropped. Never raises or blocks."""
        ...

    def flush(self, timeout_s: float) -> bool:
        """Write out all accepted records; return False on timeout."""
        ...

    def close(self, timeout_s: float) -> None:
        """Write out all accepted records and stop accepting more."""
        ...


def lease_sample(heartbeat_sample: int) -> int:
    """Return N such that one in N lease renewals is traced; 0 for none."""
    return -(-heartbeat_sample // LEASE_SAMPLE_FACTOR)


def new_incarnation(rng: Rng) -> str:
    """Generate an ID of eight hex digits for one run of a process."""
    return rng.token(_INCARNATION_BYTES).hex()


def hybrid_floor(wall_ns: int) -> int:
    """Return the lowest hybrid clock value for a wall time."""
    return (wall_ns // 1_000_000) << _LOGICAL_BITS


def meta_event(node: str, incarnation: str, wall_ns: int, meta: dict[str, Any]) -> dict[str, Any]:
    """Build the meta event that starts a trace. `wall_ns` must precede the first event, so that it sorts first."""
    return {
        "i": 0,
        "t": round(wall_ns / 1e9, 6),
        "n": node,
        "inc": incarnation,
        "lc": 0,
        "hlc": hybrid_floor(wall_ns),
        "k": "meta",
        "version": TRACE_VERSION,
        "clock": "realtime",
        **meta,
    }


class Tracer:
    """Records the events of one process; implements `raft.protocols.Observer`. Not thread-safe.

    Args:
        node: The process's ID in the trace (``n1``, ``a3``, ``proxy``).
        sink: Receives the records; None disables tracing.
        clock: Only its wall time is used.
        incarnation: Identifies this run of the process; see `new_incarnation`.
        heartbeat_sample: Trace one in this many heartbeats; 0 for none.
    """

    def __init__(
        self,
        node: str,
        sink: Sink | None,
        clock: WallClock,
        *,
        incarnation: str,
        heartbeat_sample: int = HEARTBEAT_SAMPLE_DEFAULT,
    ) -> None:
        self.node = node
        self.incarnation = incarnation
        self.heartbeat_sample = heartbeat_sample
        self.enabled = sink is not None
        self._sink = sink
        self._put = sink.put if sink is not None else _discard
        self._wall_ns = clock.wall_ns
        self._prefix = f"{node}/{incarnation}/"
        self._events = 0
        self._messages = 0
        self._lamport = 0
        self._hlc = 0
        self._rejected_clocks = 0

    def emit(self, kind: str, /, **fields: Any) -> str:
        """Record an event and return its reference, or "" if it was not recorded. Never raises or blocks."""
        if not self.enabled:
            return ""
        index = self._events + 1
        self._lamport += 1
        wall_ns = self._wall_ns()
        if self._put((index, wall_ns, self._lamport, self._tick(wall_ns), kind, fields)):
            return ""
        self._events = index
        return self._prefix + str(index)

    def stamp_send(self) -> tuple[str, int, int]:
        """Return (message ID, Lamport clock, hybrid clock) for an outgoing message. Emits no event."""
        self._messages += 1
        self._lamport += 1
        return self._prefix + str(self._messages), self._lamport, self._tick(self._wall_ns())

    def stamp_number(self) -> int:
        """Allocate the counter part of a message ID. Links send only this part."""
        self._messages += 1
        return self._messages

    def message_id(self, counter: int) -> str:
        """Return the full message ID for a counter."""
        return self._prefix + str(counter)

    def clocks(self) -> tuple[int, int]:
        """Return the current (Lamport, hybrid) clocks."""
        return self._lamport, self._hlc

    def observe(self, lc: int, hlc: int) -> None:
        """Merge the clocks of a received message unless they are implausible; call before emitting its "recv".

        The limits depend on the wall clock only, so a series of small steps cannot pass them either. A Lamport clock
        is limited to one event per microsecond since 1970. The message itself stays valid: logical clocks only order
        the trace, and a machine with a wrong wall clock must keep working.
        """
        if lc <= self._lamport and hlc <= self._hlc:
            return
        limit_ns = self._wall_ns() + CLOCK_SKEW_NS_MAX
        if lc > limit_ns // 1000 or hlc > hybrid_floor(limit_ns):
            self._rejected_clocks += 1
            if self._rejected_clocks.bit_count() == 1:  # exponential backoff
                self.emit("note", text=f"rejected implausible logical clocks ({self._rejected_clocks} so far)")
            return
        if lc > self._lamport:
            self._lamport = lc
        if hlc > self._hlc:
            self._hlc = hlc

    @property
    def dropped(self) -> int:
        """The number of events lost to a full buffer or disk."""
        return self._sink.lost if self._sink is not None else 0

    def flush(self, timeout_s: float = 5.0) -> bool:
        """Block until all emitted events are written out; return False on timeout."""
        return self._sink is None or self._sink.flush(timeout_s)

    def close(self, timeout_s: float = 5.0) -> None:
        """Write out the remaining events and ignore later ones."""
        if self._sink is not None:
            self.enabled = False
            self._sink.close(timeout_s)

    def _tick(self, wall_ns: int) -> int:
        """Advance the hybrid clock past its last value, and at least to the wall time."""
        physical = (wall_ns // 1_000_000) << _LOGICAL_BITS
        self._hlc = physical if physical > self._hlc else self._hlc + 1
        return self._hlc


def _discard(record: Record) -> bool:
    """Drop a record; used when tracing is disabled."""
    return True


class LineEncoder:
    """Encodes the records of one process as JSON lines."""

    def __init__(self, node: str, incarnation: str) -> None:
        self._node = node
        self._incarnation = incarnation
        self._encoder = msgspec.json.Encoder(enc_hook=str)  # an unsupported value must not lose the event

    def meta_line(self, wall_ns: int, meta: dict[str, Any]) -> bytes:
        """Encode the meta event that starts each file."""
        return self._encoder.encode(meta_event(self._node, self._incarnation, wall_ns, meta)) + b"\n"

    def line(self, record: Record) -> bytes:
        """Encode one event, masking secrets."""
        index, wall_ns, lamport, hlc, kind, fields = record
        for name in _SECRET_FIELDS:
            # an integer is a fencing token, which the checkers need
            if name in fields and not isinstance(fields[name], int):
                fields = {**fields, name: "***"}
        line: dict[str, Any] = {
            "i": index,
            "t": round(wall_ns / 1e9, 6),
            "n": self._node,
            "inc": self._incarnation,
            "lc": lamport,
            "hlc": hlc,
            "k": kind,
        }
        for name, value in fields.items():
            line[name if name not in COMMON_FIELDS else f"{name}_"] = value
        try:
            return self._encoder.encode(line) + b"\n"
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            texts = {name: str(value)[:1000] for name, value in fields.items()}
            return self._encoder.encode({**line, **texts, "unencodable": str(error)}) + b"\n"


class TraceWriter:
    """Writes a process's trace to rotating files from a background thread; implements `Sink`.

    Call `put` only from the event loop's thread. The threads share a deque, whose appends and pops are atomic.

    Args:
        directory: Created if missing. Files are named ``<node>-<inc>.jsonl``, ``<node>-<inc>.1.jsonl``, and so on.
        roll_bytes: File size at which a new file is started. The newest `FILES_MAX` are kept.
        started_wall_ns: A wall time before the first record.
        meta: Fields of the first event in each file, such as seed and scenario.
    """

    def __init__(
        self,
        directory: Path,
        node: str,
        incarnation: str,
        *,
        roll_bytes: int,
        started_wall_ns: int,
        meta: dict[str, Any],
    ) -> None:
        self._directory = directory
        self._name = f"{node}-{incarnation}"
        self._other_file = re.compile(rf"{re.escape(node)}-(?!{re.escape(incarnation)}\.)[0-9a-f]{{8}}(\.\d+)?\.jsonl")
        self._roll_bytes = roll_bytes
        self._encoder = LineEncoder(node, incarnation)
        self._started_wall_ns = started_wall_ns
        self._first_line = self._encoder.meta_line(started_wall_ns, meta)
        self._buffer: deque[Record] = deque()
        self._dropped = 0
        self._unwritten = 0
        self._fd: int | None = None
        self._file_number = 0
        self._first_indexes: deque[int] = deque(maxlen=FILES_MAX)  # index of the first event in each retained file
        self._size = 0
        self._failing = False
        self._reported = 0
        self._has_work = threading.Event()
        self._wake = threading.Event()
        self._written = threading.Condition()
        self._flush_requested = 0
        self._flush_completed = 0
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="trace-writer", daemon=True)

    def start(self) -> None:
        """Start the writer thread."""
        self._thread.start()

    @property
    def lost(self) -> int:
        """The number of records lost to a full buffer or disk."""
        return self._dropped + self._unwritten

    def put(self, record: Record) -> bool:
        """Buffer a record; return True if it was dropped because the buffer is full."""
        if len(self._buffer) >= BUFFER_EVENTS_MAX:
            self._dropped += 1
            return True
        self._buffer.append(record)
        if not self._has_work.is_set():  # unlike `set`, this takes no lock
            self._has_work.set()
        return False

    def flush(self, timeout_s: float) -> bool:
        """Wait until all buffered records are written or lost; return False on timeout."""
        if not self._thread.is_alive():
            return False
        with self._written:
            self._flush_requested += 1
            ticket = self._flush_requested
            self._wake.set()
            self._has_work.set()
            return self._written.wait_for(lambda: self._flush_completed >= ticket, timeout_s)

    def close(self, timeout_s: float) -> None:
        """Write the buffered records and stop the thread."""
        self._closing = True
        self._wake.set()
        self._has_work.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while True:
            self._wake.wait(FLUSH_INTERVAL_S)
            self._has_work.wait()  # waking up for nothing would be a quarter of an idle agent's CPU time
            self._has_work.clear()
            self._wake.clear()
            closing = self._closing  # read before draining, so that nothing buffered before close() is missed
            requested = self._flush_requested
            self._drain()
            with self._written:
                self._flush_completed = requested
                self._written.notify_all()
            if closing:
                self._close_file()
                return

    def _drain(self) -> None:
        buffer = self._buffer
        records = [buffer.popleft() for _ in range(len(buffer))]
        missing = self._dropped + self._unwritten - self._reported
        if missing and records and not self._failing:
            records.insert(0, self._gap_note(records[0], missing))
            self._reported += missing
        for start in range(0, len(records), CHUNK_EVENTS):
            self._write(records[start : start + CHUNK_EVENTS])

    def _gap_note(self, following: Record, missing: int) -> Record:
        """Build a note about lost events, with the clocks of `following` and index 0."""
        _, wall_ns, lamport, hlc, _, _ = following
        return (0, wall_ns, lamport, hlc, "note", {"text": f"{missing} events are missing here", "dropped": missing})

    def _write(self, records: list[Record]) -> None:
        data = b"".join([self._encoder.line(record) for record in records])
        try:
            if self._fd is None or self._size >= self._roll_bytes:
                first_index = next((index for index, *_ in records if index), 1)  # a note about a gap has index 0
                self._open_next(first_index)
            self._append(data)
        except OSError as error:
            self._unwritten += len(records)
            self._warn_once(error)
        else:
            self._failing = False

    def _append(self, data: bytes) -> None:
        """Write all of `data`, or truncate the partial write and raise OSError."""
        assert self._fd is not None
        try:
            written = 0
            while written < len(data):
                written += os.write(self._fd, data[written:] if written else data)
        except OSError:
            os.ftruncate(self._fd, self._size)
            raise
        self._size += len(data)

    def _open_next(self, begin: int) -> None:
        """Start a new file whose first event is `begin`, deleting the oldest file if needed."""
        self._close_file()
        self._directory.mkdir(parents=True, exist_ok=True)
        self._prune_other_files()
        line = self._first_line
        if len(self._first_indexes) == FILES_MAX:
            self._path(self._file_number - FILES_MAX).unlink(missing_ok=True)
            line += self._removal_note(self._first_indexes[1] - 1)
        fd = os.open(self._path(self._file_number), os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o640)
        if os.write(fd, line) != len(line):
            os.ftruncate(fd, 0)
            os.close(fd)
            raise OSError(errno.ENOSPC, "no space for the first line")
        self._fd, self._size = fd, len(line)
        self._file_number += 1
        self._first_indexes.append(begin)

    def _prune_other_files(self) -> None:
        """Delete the oldest files of this node's earlier runs and its sandboxer, beyond the space of one process."""
        found = []
        for path in self._directory.iterdir():
            if self._other_file.fullmatch(path.name):
                with contextlib.suppress(OSError):
                    status = path.stat()
                    found.append((status.st_mtime_ns, status.st_size, path))
        newer_bytes = 0
        for newer, (_, size, path) in enumerate(sorted(found, reverse=True)):
            if newer_bytes >= FILES_MAX * self._roll_bytes or newer >= OTHER_FILES_MAX:
                with contextlib.suppress(OSError):
                    path.unlink()
            newer_bytes += size

    def _path(self, number: int) -> Path:
        return self._directory / f"{self._name}{f'.{number}' if number else ''}.jsonl"

    def _removal_note(self, removed: int) -> bytes:
        """Encode a note that counts all events deleted so far; the files with earlier notes may be gone too."""
        wall_ns, text = self._started_wall_ns, f"the first {removed} events were removed with their files"
        return self._encoder.line((0, wall_ns, 0, hybrid_floor(wall_ns), "note", {"text": text, "dropped": removed}))

    def _close_file(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _warn_once(self, error: OSError) -> None:
        if self._failing:
            return
        self._failing = True
        import structlog  # noqa: PLC0415 - it would be a third of the start-up of each container's supervisor

        structlog.get_logger("trace").warning(
            "trace events are being dropped",
            directory=str(self._directory),
            error=str(error),
            hint="free disk space or point trace.dir elsewhere; the process keeps running without a trace",
        )


def file_tracer(
    node: str,
    directory: Path | None,
    clock: WallClock,
    *,
    incarnation: str,
    roll_bytes: int = ROLL_BYTES_DEFAULT,
    heartbeat_sample: int = HEARTBEAT_SAMPLE_DEFAULT,
    meta: dict[str, Any] | None = None,
) -> Tracer:
    """Create a tracer that writes to `directory`; None disables tracing.

    Each file starts with the fields of `meta` and `PROCESS_META`.
    """
    if directory is None:
        return Tracer(node, None, clock, incarnation=incarnation, heartbeat_sample=heartbeat_sample)
    writer = TraceWriter(
        directory,
        node,
        incarnation,
        roll_bytes=roll_bytes,
        started_wall_ns=clock.wall_ns(),
        meta={**(meta or {}), **PROCESS_META},
    )
    writer.start()
    return Tracer(node, writer, clock, incarnation=incarnation, heartbeat_sample=heartbeat_sample)
