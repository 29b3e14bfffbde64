"""Take one run's part from the trace of a long-lived cluster, without reading the cluster's past again.

Each run leaves a checkpoint: the compacted trace, and how much of each file it covers. The next run reads the files
from there. A checkpoint is only a cache. Without one, a run reads the whole trace and compacts that.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec import Struct

from chaos.trace.compaction import compact
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.reader import FILES_MAX, PAST_FIELD, read_appended

FORMAT: Final = 1
"""Raise it when `compact` begins to keep more, because older checkpoints lack those events."""
BYTES_MAX: Final = 1 << 30
UNCOMPACTED_MS: Final = 1_000
"""A checkpoint keeps its last events as they are, because other processes may not have flushed theirs yet."""


class Checkpoint(Struct, frozen=True):
    """The compacted `events` of the first `offsets[name]` bytes of each trace file."""

    format: int = FORMAT
    offsets: dict[str, int] = {}
    events: list[Event] = []


def load_checkpoint(file: Path) -> Checkpoint:
    """Read a checkpoint. Return an empty one if it is missing, damaged or another user's."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        status = file.lstat()
        if status.st_uid == os.getuid() and status.st_size <= BYTES_MAX:
            checkpoint = msgspec.json.decode(file.read_bytes(), type=Checkpoint)
            if checkpoint.format == FORMAT:
                return checkpoint
    return Checkpoint()


def save_checkpoint(file: Path, checkpoint: Checkpoint) -> None:
    """Replace a checkpoint atomically, because runs may overlap. Raises OSError."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=file.parent, prefix=".") as directory:
        new = Path(directory, file.name)
        new.touch(0o600)
        new.write_bytes(msgspec.json.encode(checkpoint))
        new.replace(file)


class RunTrace:
    """Separate what a cluster traces after this object is created from its past.

    Args:
        directory: Has the cluster's trace files.
        checkpoint: What an earlier run left. It is ignored if it names none of the files: the cluster was recreated.
        skipped: The number of bytes that each file in `directory` lacks at its start, because it is a download.
        out: The directory for the run's trace.

    Raises:
        TraceUnreadable: A file is unreadable or corrupt, or a limit is exceeded.
    """

    def __init__(self, directory: Path, checkpoint: Checkpoint, skipped: Mapping[str, int], out: Path) -> None:
        if checkpoint.offsets.keys().isdisjoint(file.name for file in directory.glob("*.jsonl")):
            checkpoint, skipped = Checkpoint(), {}
        self._directory = directory
        self._out = out
        self._skipped = skipped
        self._offsets = {name: offset - skipped.get(name, 0) for name, offset in checkpoint.offsets.items()}
        self._past = checkpoint.events + read_appended(directory, self._offsets)

    def finish(self, run: str) -> Checkpoint:
        """Write the run's trace, and return the checkpoint for the next run."""
        own = read_appended(self._directory, self._offsets)
        trace = Trace(self._past + own)
        # The cut comes from the events, because this machine's clock may be ahead of the cluster's. A rotated file
        # starts with unnumbered events that are as old as its process, so those do not count.
        known = {(event.n, event.inc) for event in self._past}
        cut_hlc = min((event.hlc for event in own if event.i or (event.n, event.inc) not in known), default=0)
        write_trace(compact(trace, cut_hlc, run=run), self._out)

        last_applied_hlc = max((event.hlc for event in trace.kind("apply")), default=0)
        events = compact(trace, max(cut_hlc, last_applied_hlc - (UNCOMPACTED_MS << 16)), is_checkpoint=True)
        offsets = {name: offset + self._skipped.get(name, 0) for name, offset in self._offsets.items()}
        return Checkpoint(FORMAT, offsets, events) if len(offsets) <= FILES_MAX else Checkpoint()


def write_trace(events: Iterable[Event], directory: Path) -> None:
    """Write events as trace files, one for each process."""
    by_incarnation: dict[Incarnation, list[Event]] = {}
    for event in sorted(events, key=lambda event: (event.hlc, event.i)):
        by_incarnation.setdefault((event.n, event.inc), []).append(event)
    directory.mkdir(parents=True, exist_ok=True)
    for (node, incarnation), own in by_incarnation.items():
        name = quote(f"{node}-{incarnation}", safe="")  # the fields of an event must not choose a directory
        with (directory / f"{name}.jsonl").open("wb") as file:
            file.writelines(map(_line, own))


def _line(event: Event) -> bytes:
    common = {
        "i": event.i,
        "t": event.t,
        "n": event.n,
        "inc": event.inc,
        "lc": event.lc,
        "hlc": event.hlc,
        "k": event.k,
    }
    return msgspec.json.encode(common | event.raw | ({PAST_FIELD: True} if event.is_past else {})) + b"\n"
