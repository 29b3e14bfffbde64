"""A client that watches the event stream across replica failures, and a check that it missed no event."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from itertools import cycle
from typing import Any, Final

import msgspec
from msgspec import Struct

from chaos.sim.swarm.errands import Watch
from chaos.sim.swarm.result import Failure
from chaos.trace.events import Trace

SILENT_S: Final = 7.0
"""Reconnect after this long without data. It exceeds the stream's heartbeat interval."""
PAUSE_S: Final = 0.3
CHANGES: Final = ("job", "node", "place")
"""The event kinds that are checked."""

Change = tuple[int, str, str, str]
"""(log index, event kind, action, subject)"""
Reads = Callable[[str, str], AsyncIterator[bytes]]
"""Requests a path from a replica and yields the chunks of the response."""


class Stretch(Struct):
    """The changes received without a gap, for log indexes in (`after`, `until`]."""

    after: int
    until: int
    changes: list[Change] = []


class Follower:
    """Read the event stream until cancelled, resuming from the last index seen.

    Attributes:
        ranges: The received changes. A `gap` event starts a new range.
    """

    def __init__(self, watch: Watch | None, replicas: tuple[str, ...], reads: Reads) -> None:
        self._watch = watch
        self._replicas = replicas
        self._reads = reads
        self.stretches = [Stretch(0, 0)]

    async def run(self) -> None:
        """Watch one replica until it disconnects or goes silent, then move to the next."""
        if self._watch is None:
            return
        await asyncio.sleep(self._watch.at_ms / 1000)
        first = self._replicas.index(self._watch.replica)
        for replica in cycle(self._replicas[first:] + self._replicas[:first]):
            with suppress(OSError, EOFError):  # disconnected or timed out
                await self._read(replica)
            await asyncio.sleep(PAUSE_S)

    async def _read(self, replica: str) -> None:
        pieces = self._reads(replica, f"/v1/events?since={self.stretches[-1].until}")
        while True:
            async with asyncio.timeout(SILENT_S):
                piece = await anext(pieces, b"")
            if not piece:
                return
            for line in piece.splitlines():
                self._take(msgspec.json.decode(line))

    def _take(self, told: dict[str, Any]) -> None:
        kind, index = told["k"], told["index"]
        if kind == "gap":
            self.stretches.append(Stretch(index, index))
            return
        stretch = self.stretches[-1]
        stretch.until = max(stretch.until, index)
        if kind in CHANGES:
            stretch.changes.append(_change(index, kind, told))


def _change(index: int, kind: str, fields: dict[str, Any]) -> Change:
    return index, kind, fields["do"], fields["job" if kind == "job" else "allocation" if kind == "place" else "node"]


def missed(trace: Trace, stretches: list[Stretch]) -> list[Failure]:
    """Check that each range holds every committed change exactly once, in log order."""
    lives: dict[int, dict[tuple[str, str], list[Change]]] = {}
    for event in trace.kind(*CHANGES):
        if (index := event.number("index")) > 0:
            lives.setdefault(index, {}).setdefault((event.n, event.inc), []).append(_change(index, event.k, event.f))
    committed = [change for _, told in sorted(lives.items()) for change in max(told.values(), key=len)]
    for stretch in stretches:
        wanted = [change for change in committed if stretch.after < change[0] <= stretch.until]
        if wanted != stretch.changes:
            pairs = zip([*wanted, None], [*stretch.changes, None], strict=False)
            one, other = next(pair for pair in pairs if pair[0] != pair[1])
            detail = f"after index {stretch.after} the event watcher received {other}, but {one} was committed"
            return [Failure("watch-complete", detail)]
    return []
