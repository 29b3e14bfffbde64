"""Read a directory of trace files (JSON Lines).

An incomplete last line means that the process was killed while writing. Any other malformed line is an error that names
the file and line. `damage` lists what is missing from a trace that could be read.
"""

from __future__ import annotations

import contextlib
import heapq
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from chaos.errors import TraceUnreadable
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.old_formats import check_version, upgrade_events
from chaos.trace.processes import TAIL_MS
from cluster.errors import FormatTooNew

CAPTURE_FILE = "traffic.pcapng"
FILES_MAX = 10_000
LINE_BYTES_MAX = 1 << 20
EVENTS_MAX = 10_000_000
TOTAL_BYTES_MAX = 8 << 30
CHUNK_BYTES = 16 << 10
PAST_FIELD = "past"
"""The key of `Event.is_past` in a trace file."""

_COMMON = ("i", "t", "n", "lc", "hlc", "inc", "k")
_decoder = msgspec.json.Decoder(dict[str, Any])


def read_trace(directory: Path) -> Trace:
    """Read and merge the trace files of a directory.

    Raises:
        TraceUnreadable: The directory is missing or has no trace, a file is unreadable or corrupt, or a limit is
            exceeded.
        FormatTooNew: A newer version wrote one of the files.
    """
    try:
        return _read_directory(directory)
    except OSError as error:
        raise TraceUnreadable(f"cannot read {error.filename}: {error.strerror}") from None


def _trace_files(directory: Path) -> list[Path]:
    """Return the trace files to read. Raise TraceUnreadable if there are none, or if they exceed a limit."""
    if not directory.is_dir():
        raise TraceUnreadable(f"{directory} is not a directory", hint="pass the directory with the *.jsonl files")
    # A run directory keeps its trace in a folder, and may hold a `history.jsonl` beside that.
    files = sorted(directory.glob("trace/*.jsonl")) or sorted(directory.glob("*.jsonl"))
    files = [file for file in files if not file.is_fifo()]  # opening one would block
    if not files:
        raise TraceUnreadable(f"{directory} holds no trace (*.jsonl)", hint="was tracing enabled for the run?")
    if len(files) > FILES_MAX:
        raise TraceUnreadable(f"{directory} holds more than {FILES_MAX} trace files")
    if sum(file.stat().st_size for file in files) > TOTAL_BYTES_MAX:
        raise TraceUnreadable(f"the trace of {directory} is larger than {TOTAL_BYTES_MAX} bytes")
    return files


def _read_directory(directory: Path) -> Trace:
    """Merge the files, and record which are truncated, so that checkers do not take a missing event for evidence."""
    files = _trace_files(directory)
    events: list[Event] = []
    truncated: list[Incarnation] = []
    incomplete: list[str] = []
    for file in files:
        first_position = len(events)
        cut_short = _read_file(file, events)
        first = events[first_position] if len(events) > first_position else None
        # A file that was cut between two lines looks complete, unless its `meta` event announced more events.
        if cut_short is None and first is not None and first.k == "meta" and first.number("events") > events[-1].i:
            cut_short = first.n, first.inc
        if cut_short is not None:
            truncated.append(cut_short)
        if cut_short is not None or first is None:
            incomplete.append(file.name)
    upgrade_events(events)
    trace = Trace(events, truncated)
    trace.incomplete_files = incomplete
    folder = files[0].parent.resolve()
    capture = (folder.parent if folder.name == "trace" else folder) / CAPTURE_FILE
    trace.capture = capture if capture.is_file() else None
    return trace


def read_appended(directory: Path, offsets: dict[str, int]) -> Iterator[Event]:
    """Merge a running cluster's files from `offsets` to their last complete lines now, and advance `offsets`.

    Raises:
        TraceUnreadable: A file is unreadable or corrupt.
    """
    streams = []
    for file in sorted(directory.glob("*.jsonl")):
        with _unless_rotated_away(file):
            streams.append(_appended_events(file, file.stat().st_size, offsets))
    return heapq.merge(*streams, key=lambda event: event.hlc)


def _appended_events(file: Path, size: int, offsets: dict[str, int]) -> Iterator[Event]:
    """Yield the events of one file's complete lines that begin before byte `size`, and advance its offset."""
    name, number = file.name, 0
    # Line numbers count from the offset, so an error message must name the offset too.
    place = file.with_name(f"{name} from byte {offsets.setdefault(name, 0)}")
    while offsets[name] < size:
        lines = []
        # The file is closed between chunks, because a trace may have more files than a process can open.
        with _unless_rotated_away(file), file.open("rb") as stream:
            stream.seek(offsets[name])
            bytes_left = min(CHUNK_BYTES, size - offsets[name])
            for line in _lines(stream, place):
                if bytes_left <= 0 or not line.endswith(b"\n"):
                    break
                lines.append(line)
                bytes_left -= len(line)
        if not lines:
            return
        for line in lines:
            number += 1
            offsets[name] += len(line)
            yield _event(line, place, number)


@contextlib.contextmanager
def _unless_rotated_away(file: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        pass
    except OSError as error:
        raise TraceUnreadable(f"cannot read {file}: {error.strerror}") from None


def damage(trace: Trace) -> list[str]:
    """Return a warning for each sign that the trace is incomplete."""
    warnings = [f"{name} is truncated, so its last events are missing" for name in trace.incomplete_files]
    for (node, inc), info in trace.incarnations.items():
        if info.gap:
            warnings.append(f"events are missing from the trace of {node} (process {inc})")
        elif not info.contiguous and any(event.i for event in trace if (event.n, event.inc) == (node, inc)):
            warnings.append(f"events appear twice in the trace of {node} (process {inc})")
    # A message ID starts with "node/incarnation/", so the receiver's trace proves that this process was running.
    for recv in trace.kind("recv"):
        node, _, rest = recv.text("m").partition("/")
        sender = trace.incarnations.get((node, rest.partition("/")[0]))
        if sender is None and node and not trace.incarnations_of(node):
            warnings.append(f"the trace of {node} is missing, although {node} sent messages")
        elif sender and not sender.lossless and not sender.cut_short and recv.ms - (sender.last_hlc >> 16) > TAIL_MS:
            warnings.append(f"the trace of {node} is truncated: {node} still sent messages after its last event")
    return list(dict.fromkeys(warnings))


def unexplained_truncations(trace: Trace) -> list[str]:
    """Return the names of truncated files whose process is not known to have been killed or restarted."""
    killed = {node for fault in trace.derive(fault_intervals) if fault.node_effect.is_down for node in fault.nodes}
    found = []
    for name in trace.incomplete_files:
        node, inc = _incarnation_from_name(Path(name))
        info = trace.incarnations.get((node, inc))
        crashed = node in killed if info is None else info.killed_hlc is not None or info.next_hlc is not None
        if not crashed:
            found.append(name)
    return found


class TraceTail:
    """Read the events of some kinds that are appended to the files in a directory after this object is created.

    It also reads those in the last `lookback_bytes` that each file has by then.
    """

    def __init__(self, directory: Path, *kinds: str, lookback_bytes: int = 0) -> None:
        self._directory = directory
        self._kinds = kinds
        self._offsets: dict[Path, int] = {}
        for file in directory.glob("*.jsonl"):
            with contextlib.suppress(FileNotFoundError):  # rotated away
                self._offsets[file] = max(0, file.stat().st_size - lookback_bytes)

    def read(self) -> list[Event]:
        """Return the events since the last call, in order."""
        events, marker = [], re.compile("|".join(f'"{kind}"' for kind in self._kinds).encode())
        for file in self._directory.glob("*.jsonl"):
            for line in self._new_lines(file):
                # Most lines are not worth decoding. The first one may be the rest of a line that began earlier.
                with contextlib.suppress(TraceUnreadable, FormatTooNew):
                    if marker.search(line) and (event := _event(line, file, 0)).k in self._kinds:
                        events.append(event)
        return sorted(events, key=lambda event: event.hlc)

    def read_all(self) -> list[Event]:
        """Like `read`, but for any backlog. That call reads only a few megabytes of each file."""
        events: list[Event] = []
        while True:
            before = sum(self._offsets.values())
            events += self.read()
            if sum(self._offsets.values()) - before < LINE_BYTES_MAX:
                return events

    def _new_lines(self, file: Path) -> list[bytes]:
        offset = self._offsets.get(file, 0)
        try:
            with file.open("rb") as stream:
                stream.seek(offset)
                data = stream.read(4 * LINE_BYTES_MAX)
        except FileNotFoundError:
            return []
        complete = data[: data.rfind(b"\n") + 1]
        self._offsets[file] = offset + len(complete)
        return complete.splitlines()


def _read_file(file: Path, events: list[Event]) -> Incarnation | None:
    """Append the file's events to `events`. Return its incarnation if the last line is incomplete."""
    incarnation: Incarnation | None = None
    with file.open("rb") as stream:
        for number, line in enumerate(_lines(stream, file), 1):
            if not line.endswith(b"\n") and not _is_valid_json(line):
                return incarnation or _incarnation_from_name(file)
            event = _event(line, file, number)
            if len(events) >= EVENTS_MAX:
                raise TraceUnreadable(f"{file}:{number}: more than {EVENTS_MAX} events")
            events.append(event)
            incarnation = (event.n, event.inc)
    return None


def _lines(stream: BinaryIO, file: Path) -> Iterator[bytes]:
    """Yield the lines of a stream, without reading an oversized line into memory."""
    number = 0
    while line := stream.readline(LINE_BYTES_MAX + 1):
        number += 1
        if len(line) > LINE_BYTES_MAX:
            raise TraceUnreadable(f"{file}:{number}: a line longer than {LINE_BYTES_MAX} bytes")
        yield line


def _is_valid_json(line: bytes) -> bool:
    try:
        _decoder.decode(line)
    except msgspec.MsgspecError:
        return False
    return True


def _incarnation_from_name(file: Path) -> Incarnation:
    node, _, rest = file.stem.rpartition("-")
    return node, rest.partition(".")[0]


def _event(line: bytes, file: Path, number: int) -> Event:
    """Decode one line. Only the common fields are validated, because `Event` tolerates malformed data in the rest."""
    try:
        fields = _decoder.decode(line)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise TraceUnreadable(
            f"{file}:{number}: not an event: {error}", hint="the file was damaged or edited after the run"
        ) from None
    try:
        i, t, n, lc, hlc, inc, k = (fields.pop(name) for name in _COMMON)
    except KeyError as error:
        raise TraceUnreadable(f"{file}:{number}: an event without {error.args[0]!r}") from None
    numbers = all(
        isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 1 << 63 for value in (i, lc, hlc)
    )
    texts = all(isinstance(value, str) for value in (n, inc, k))
    if not numbers or not texts or isinstance(t, bool) or not isinstance(t, int | float):
        raise TraceUnreadable(f"{file}:{number}: a common field of the event has the wrong type")
    if k == "meta" and "version" in fields:
        check_version(file, fields["version"])
    is_past = fields.pop(PAST_FIELD, False) is True
    return Event(hlc, n, inc, i, float(t), k, fields, lc, is_past)
