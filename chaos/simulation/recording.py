"""Record the trace of a simulated run in memory, and write or hash it on demand.

Records are not encoded during the run, and a crash loses none of them. Each trace header therefore has `whole` set,
which tells checkers that a missing event did not happen.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from itertools import starmap
from pathlib import Path
from typing import Any

import msgspec

from chaos.trace.events import Incarnation, Record
from cluster.telemetry.trace import COMMON_FIELDS, meta_event
from cluster.trace_events import mismatch

Observer = Callable[[str, str, dict[str, Any]], None]
"""Is called with the node, kind and fields of each event as it is emitted."""


class MemorySink:
    """The trace sink of one process incarnation."""

    __slots__ = ("_node", "_observers", "lost", "records")

    def __init__(self, node: str, observers: list[Observer]) -> None:
        self.records: list[Record] = []
        self.lost = 0
        self._node = node
        self._observers = observers

    def put(self, record: Record) -> None:
        """Store a record and show it to the observers."""
        self.records.append(record)
        for observer in self._observers:
            observer(self._node, record[4], record[5])

    def flush(self, timeout_s: float) -> bool:
        """Return True: nothing is buffered."""
        return True

    def close(self, timeout_s: float) -> None:
        """Nothing to do: the recording outlives the process."""


class Recording:
    """All records of one run, grouped by process incarnation in order of start."""

    def __init__(self, meta: dict[str, Any] | None = None) -> None:
        self.meta = meta or {}
        self.observers: list[Observer] = []
        self._sinks: dict[Incarnation, MemorySink] = {}
        self._headers: dict[Incarnation, dict[str, Any]] = {}

    def sink(self, node: str, incarnation: str, wall_ns: int, meta: dict[str, Any]) -> MemorySink:
        """Create the sink for a new process incarnation."""
        key = (node, incarnation)
        assert key not in self._sinks, "incarnation ids must be unique"
        sink = self._sinks[key] = MemorySink(node, self.observers)
        self._headers[key] = meta_event(node, incarnation, wall_ns, {**meta, **self.meta, "whole": True})
        return sink

    @property
    def records_by_process(self) -> dict[Incarnation, list[Record]]:
        """The records of each (node, incarnation), in the form that the checkers accept."""
        return {key: sink.records for key, sink in self._sinks.items()}

    @property
    def events(self) -> int:
        """The total number of records."""
        return sum(len(sink.records) for sink in self._sinks.values())

    def mismatches(self) -> list[str]:
        """Return each distinct way in which the recorded events differ from their declarations."""
        events = [(kind, fields) for sink in self._sinks.values() for *_, kind, fields in sink.records]
        for header in self._headers.values():
            events.append(("meta", {name: value for name, value in header.items() if name not in COMMON_FIELDS}))
        return list(dict.fromkeys(filter(None, starmap(mismatch, events))))

    def clear(self) -> None:
        """Free all records without waiting for the garbage collector."""
        for sink in self._sinks.values():
            sink.records.clear()
        self._headers.clear()

    def write(self, directory: Path) -> None:
        """Write one JSON Lines file per incarnation, in the format that `skerry trace` reads."""
        directory.mkdir(parents=True, exist_ok=True)
        for node, incarnation in self._sinks:
            with (directory / f"{node}-{incarnation}.jsonl").open("wb") as file:
                file.writelines(self._lines((node, incarnation)))

    def digest(self) -> str:
        """Return a SHA-256 hash of the whole trace. Two runs are identical if their digests match."""
        found = hashlib.sha256()
        for node, incarnation in self._sinks:
            found.update(f"{node}-{incarnation}\n".encode())
            for line in self._lines((node, incarnation)):
                found.update(line)
        return found.hexdigest()

    def _lines(self, key: Incarnation) -> Iterator[bytes]:
        encode = msgspec.json.Encoder(enc_hook=str).encode
        node, incarnation = key
        # The count lets a reader notice a file that was truncated at the end of a line.
        yield encode(self._headers[key] | {"events": len(self._sinks[key].records)}) + b"\n"
        for i, wall_ns, lc, hlc, kind, fields in self._sinks[key].records:
            common = {"i": i, "t": round(wall_ns / 1e9, 6), "n": node, "inc": incarnation, "lc": lc, "hlc": hlc}
            yield encode({**common, "k": kind, **fields}) + b"\n"
