"""Check the events in trace files against their declarations."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.telemetry.trace import COMMON_FIELDS
from cluster.trace_events import mismatch


def file_mismatches(directory: Path) -> list[str]:
    """Return the distinct mismatches of the events in a directory of trace files."""
    mismatches = set()
    for file in directory.glob("*.jsonl"):
        for line in file.read_bytes().splitlines():
            with suppress(msgspec.DecodeError):  # a killed process leaves half a line
                event = msgspec.json.decode(line)
                mismatches.add(mismatch(event["k"], {name: event[name] for name in event.keys() - COMMON_FIELDS}))
    return sorted(mismatches - {""})
