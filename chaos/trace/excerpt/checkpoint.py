"""Take one run's part from the trace of a long-lived cluster, without reading the cluster's past again.

Each run leaves a checkpoint: the compacted trace, and how much of each file it covers. The next run reads the files
from there. A checkpoint is only a cache. Without one, a run reads the whole trace and compacts that.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import TraceUnreadable
from chaos.redaction import hide_in
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.excerpt.compaction import compact
from chaos.trace.reader import EVENTS_MAX, FILES_MAX, PAST_FIELD, read_appended
from cluster.runtime.scratch import temporary_directory

FORMAT: Final = 3
"""Raise it with the trace's version, and when `compact` begins to keep more: older checkpoints lack that evidence."""
BYTES_MAX: Final = 1 << 30
BATCH_EVENTS: Final = 100_000
UNCOMPACTED_MS: Final = 1_000
"""A checkpoint keeps its last events as they are, because other processes may not have flushed theirs yet."""


class Checkpoint(Struct, frozen=True):
    """The `events` of the first `offsets[name]` bytes of each trace file, compacted up to `cut_hlc`."""

    format: int = FORMAT
    offsets: dict[str, int] = {}
    events: list[Event] = []
    cut_hlc: int = 0


_decode = msgspec.json.Decoder(Checkpoint).decode


def load_checkpoint(file: Path) -> Checkpoint:
    """Read a checkpoint. Return an empty one if it is missing, damaged or another user's."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        status = file.lstat()
        if status.st_uid == os.getuid() and status.st_size <= BYTES_MAX:
            checkpoint = _decode(file.read_bytes())
            if checkpoint.format == FORMAT:
                return checkpoint
    return Checkpoint()


def save_checkpoint(file: Path, checkpoint: Checkpoint) -> None:
    """Replace a checkpoint atomically, because runs may overlap. Raises OSError."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with temporary_directory(".", file.parent) as directory:
        new = Path(directory, file.name)
        new.touch(0o600)
        new.write_bytes(msgspec.json.encode(checkpoint))
        new.replace(file)


def advance(checkpoint: Checkpoint, directory: Path, cut_hlc_max: float = math.inf) -> Checkpoint:
    """Add what was traced since the checkpoint. Compact it in batches, because that may be weeks of events.

    Raises:
        TraceUnreadable: A file is unreadable or corrupt, or too many events cannot be compacted.
    """
    offsets, events, cut_hlc = dict(checkpoint.offsets), checkpoint.events, checkpoint.cut_hlc
    appended = read_appended(directory, offsets)
    while batch := list(islice(appended, BATCH_EVENTS)):
        events = events + batch
        # The batch itself stays, because it shows which earlier messages and requests are still open.
        next_cut_hlc = int(min(batch[0].hlc - (UNCOMPACTED_MS << 16), cut_hlc_max))
        if len(batch) == BATCH_EVENTS and next_cut_hlc > cut_hlc:
            cut_hlc = next_cut_hlc
            events = compact(Trace(events), cut_hlc, is_checkpoint=True)
        if len(events) > EVENTS_MAX:
            raise TraceUnreadable(f"{directory} has more than {EVENTS_MAX} events that cannot be compacted")
    return Checkpoint(FORMAT, offsets, events, cut_hlc)


class RunTrace:
    """Separate what a cluster traces after this object is created from its past.

    Args:
        directory: Has the cluster's trace files.
        checkpoint: What an earlier run left. It is ignored if it names none of the files: the cluster was recreated.
        skipped: The number of bytes that each file in `directory` lacks at its start, because it is a download.
        out: The directory for the run's trace.
        has_past: False if the cluster was started for this run, so that its start belongs to the run too.

    Raises:
        TraceUnreadable: A file is unreadable or corrupt, or a limit is exceeded.
    """

    def __init__(
        self, directory: Path, checkpoint: Checkpoint, skipped: Mapping[str, int], out: Path, *, has_past: bool = True
    ) -> None:
        if checkpoint.offsets.keys().isdisjoint(file.name for file in directory.glob("*.jsonl")):
            checkpoint, skipped = Checkpoint(), {}
        self._directory = directory
        self._out = out
        self._skipped = skipped
        offsets = {name: offset - skipped.get(name, 0) for name, offset in checkpoint.offsets.items()}
        self._past = advance(replace(checkpoint, offsets=offsets), directory) if has_past else Checkpoint()
        self._own = Checkpoint(offsets=self._past.offsets)

    def mark_end(self) -> None:
        """End the run with the events that the files have now. Let the processes flush before calling `finish`."""
        self._own = advance(self._own, self._directory, cut_hlc_max=0)

    def finish(self, run: str, select: Callable[[list[Event]], list[Event]] = list) -> Checkpoint:
        """Write the part of the run's trace that `select` returns, and return the checkpoint for the next run."""
        # Processes flush at different moments, so on a busy cluster the files end with effects that lack their causes.
        # The second read adds those causes. A client's hybrid clock is unrelated to the cluster's.
        end_hlc = max((event.hlc for event in self._own.events if event.n != "client"), default=math.inf)
        past = self._past.events
        own = advance(self._own, self._directory, cut_hlc_max=0)
        trace = Trace(past + [event for event in own.events if event.hlc <= end_hlc or event.n == "client"])
        # The cut comes from the events, because this machine's clock may be ahead of the cluster's. A rotated file
        # starts with unnumbered events that are as old as its process, so those do not count.
        known = {(event.n, event.inc) for event in past}
        clocks = (event.hlc for event in own.events if event.i or (event.n, event.inc) not in known)
        # A slow clock, or a file that appears late, must not move the cut into what is already compacted.
        earliest_hlc = max(self._past.cut_hlc, _settled_hlc(past))
        cut_hlc = min((hlc for hlc in clocks if hlc >= earliest_hlc), default=earliest_hlc)
        # Replicas follow each other's hybrid clocks, so their early events did precede the run.
        lagging = {event for event in own.events if event.hlc < cut_hlc and event.i and event.n not in trace.voters}
        compacted = compact(trace, cut_hlc, run=run, lagging=lagging)
        write_trace(select(compacted), self._out)

        cut_hlc = max(cut_hlc, _settled_hlc(trace))
        events = compact(Trace(past + own.events), cut_hlc, is_checkpoint=True)
        offsets = {name: offset + self._skipped.get(name, 0) for name, offset in own.offsets.items()}
        return Checkpoint(FORMAT, offsets, events, cut_hlc) if len(offsets) <= FILES_MAX else Checkpoint()


def _settled_hlc(events: Iterable[Event]) -> int:
    """Return a time on the replicas' clock before which all events should have been flushed."""
    return max((event.hlc for event in events if event.k == "apply"), default=0) - (UNCOMPACTED_MS << 16)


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
    return msgspec.json.encode(common | hide_in(event.raw) | ({PAST_FIELD: True} if event.is_past else {})) + b"\n"
