"""A client that watches the event stream across replica failures, and a check that it missed no event."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from itertools import cycle
from typing import Any, Final

import msgspec
from msgspec import Struct

from chaos.backends import paths
from chaos.simulation.fuzz.plan import Watch
from chaos.simulation.fuzz.report import Failure
from chaos.trace.events import Trace

IDLE_TIMEOUT_S: Final = 7.0
"""Reconnect after this long without data. It exceeds the stream's heartbeat interval."""
RECONNECT_S: Final = 0.3
CHANGES: Final = ("job", "node", "place")
"""The event kinds that are checked."""

Change = tuple[int, str, str, str]
"""(log index, event kind, action, subject)"""
OpenStream = Callable[[str, str], AsyncIterator[bytes]]
"""Requests a path from a replica and yields the chunks of the response."""


class EventRange(Struct):
    """The changes received without a gap, for log indexes in (`after`, `until`]."""

    after: int
    until: int
    changes: list[Change] = []


class EventWatcher:
    """Read the event stream until cancelled, resuming from the last index seen.

    Attributes:
        ranges: The received changes. A `gap` event starts a new range.
    """

    def __init__(self, watch: Watch | None, replicas: tuple[str, ...], open_stream: OpenStream) -> None:
        self._watch = watch
        self._replicas = replicas
        self._open_stream = open_stream
        self.ranges = [EventRange(0, 0)]

    async def run(self) -> None:
        """Watch one replica until it disconnects or goes silent, then move to the next."""
        if self._watch is None:
            return
        await asyncio.sleep(self._watch.at_ms / 1000)
        first = self._replicas.index(self._watch.replica)
        for replica in cycle(self._replicas[first:] + self._replicas[:first]):
            with suppress(OSError, EOFError):  # disconnected or timed out
                await self._read(replica)
            await asyncio.sleep(RECONNECT_S)

    async def _read(self, replica: str) -> None:
        chunks = self._open_stream(replica, paths.join(paths.EVENTS, since=self.ranges[-1].until))
        while True:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                chunk = await anext(chunks, b"")
            if not chunk:
                return
            for line in chunk.splitlines():
                self._record(msgspec.json.decode(line))

    def _record(self, event: dict[str, Any]) -> None:
        kind, index = event["k"], event["index"]
        if kind == "gap":
            self.ranges.append(EventRange(index, index))
            return
        event_range = self.ranges[-1]
        event_range.until = max(event_range.until, index)
        if kind in CHANGES:
            event_range.changes.append(_change(index, kind, event))


def _change(index: int, kind: str, fields: dict[str, Any]) -> Change:
    subject_field = {"job": "job", "place": "allocation"}.get(kind, "node")
    return index, kind, fields["do"], fields[subject_field]


def check_watch(trace: Trace, ranges: list[EventRange]) -> list[Failure]:
    """Check that each range holds every committed change exactly once, in log order."""
    by_index: dict[int, dict[tuple[str, str], list[Change]]] = {}
    for event in trace.kind(*CHANGES):
        if (index := event.number("index")) > 0:
            change = _change(index, event.k, event.raw)
            by_index.setdefault(index, {}).setdefault((event.n, event.inc), []).append(change)
    committed = [change for _, by_process in sorted(by_index.items()) for change in max(by_process.values(), key=len)]
    for event_range in ranges:
        expected = [change for change in committed if event_range.after < change[0] <= event_range.until]
        if expected != event_range.changes:
            pairs = zip([*expected, None], [*event_range.changes, None], strict=False)
            one, other = next(pair for pair in pairs if pair[0] != pair[1])
            detail = f"after index {event_range.after} the event watcher received {other}, but {one} was committed"
            return [Failure("watch-complete", detail)]
    return []
