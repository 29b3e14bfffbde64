"""A standard-library-only tracer that emits the same JSON lines as the cluster's tracer.

Lines are written by the journal's writer process, so the sandboxer never blocks on the disk.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable
from typing import Any, Final

from cluster.trace_codes import TRACE_VERSION

ROLL_BYTES: Final = 64 << 20
FILES_MAX: Final = 16
_CLOCK_SKEW_MS_MAX: Final = 60_000
_HLC_COUNTER_BITS: Final = 16


class Tracer:
    """Format trace events and pass each line to `write`. Tracing is off if `write` is None."""

    def __init__(self, node: str, incarnation: str, write: Callable[[bytes], None] | None) -> None:
        self.node = node
        self._incarnation = incarnation
        self._write = write
        self._index = 0
        self._lamport = 0
        self._hlc = 0

    def emit(self, kind: str, /, **fields: Any) -> None:
        """Record one event."""
        if self._write is None:
            return
        self.tick()
        self._index += 1
        line = {
            "i": self._index,
            "t": round(time.time(), 6),
            "n": self.node,
            "inc": self._incarnation,
            "lc": self._lamport,
            "hlc": self._hlc,
            "k": kind,
            **fields,
        }
        self._write(json.dumps(line, separators=(",", ":")).encode() + b"\n")

    def tick(self) -> tuple[int, int]:
        """Advance both clocks for an event or a message; returns (Lamport, hybrid)."""
        self._lamport += 1
        wall = time.time_ns() // 1_000_000 << _HLC_COUNTER_BITS
        self._hlc = max(self._hlc + 1, wall)
        return self._lamport, self._hlc

    def observe(self, lamport: Any, hlc: Any) -> None:
        """Merge the clocks of a received message, ignoring values that are implausibly far in the future."""
        if not (isinstance(lamport, int) and isinstance(hlc, int)):
            return
        limit_ms = time.time_ns() // 1_000_000 + _CLOCK_SKEW_MS_MAX
        if lamport <= limit_ms * 1000 and hlc <= limit_ms << _HLC_COUNTER_BITS:
            self._lamport = max(self._lamport, lamport)
            self._hlc = max(self._hlc, hlc)


class TraceFiles:
    """Append to ``STEM.jsonl``, then to ``STEM.1.jsonl`` and so on, and keep the newest `FILES_MAX` files."""

    def __init__(self, stem: str, roll_bytes: int) -> None:
        self._stem = stem
        self._roll_bytes = roll_bytes
        self._number = 0

    def write(self, lines: bytes) -> None:
        """Append whole lines. Errors are ignored, because a failed trace must not affect workloads."""
        with contextlib.suppress(OSError):
            # The file is opened each time, because the agent may have deleted it as the node's oldest.
            with open(self._path(self._number), "ab", opener=lambda path, flags: os.open(path, flags, 0o640)) as file:
                file.write(lines)
                if file.tell() < self._roll_bytes:
                    return
            self._number += 1
            if self._number >= FILES_MAX:
                os.unlink(self._path(self._number - FILES_MAX))

    def _path(self, number: int) -> str:
        return f"{self._stem}.{number}.jsonl" if number else f"{self._stem}.jsonl"


def meta_fields(node: str, revision: str) -> dict[str, Any]:
    """Return the fields of the trace's initial ``meta`` event."""
    return {
        "version": TRACE_VERSION,
        "backend": "real",
        "scenario": "",
        "seed": 0,
        "nodes": [node],
        "clock": "realtime",
        "revision": revision,
        "process": "sandboxer",
    }
