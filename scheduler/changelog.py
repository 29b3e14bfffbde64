"""The last state changes, for those who follow them.

Owns: a bounded ring of changes by log index, as lines of JSON, and waking its followers.  Must not know: HTTP, or
what a change means.

A follower keeps its own position (the last index it has seen).  Changes of one index are kept
or dropped together, so a position is never in the middle of one.  Who fell behind the ring, or
comes from before this process began, is told of the gap, never served silently with a hole.

They are kept as bytes: tens of thousands of dictionaries would be walked by the garbage collector again and again,
and each follower would encode them anew.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

CHANGES_MAX = 65_536

Change = tuple[str, dict[str, Any]]

_encoder = msgspec.json.Encoder()


def lines(changes: Iterable[tuple[int, Change]]) -> bytes:
    """Changes with the log index of each, as lines of JSON."""
    return _encoder.encode_lines([{"v": 1, "k": kind, "index": index, **fields} for index, (kind, fields) in changes])


class Changelog:
    """Ring of changes.

    Args:
        changes_max: changes kept; older indexes are forgotten whole.
    """

    def __init__(self, *, changes_max: int = CHANGES_MAX) -> None:
        self._ring: deque[tuple[int, int, bytes]] = deque()
        """(log index, number of changes, their lines)"""
        self._count = 0
        self._changes_max = changes_max
        self._forgotten = 0
        self._last = 0
        self._woken: asyncio.Event | None = None
        """Set by the next `wake`; None while nobody waits."""

    @property
    def last_index(self) -> int:
        """The highest index added or advanced to."""
        return self._last

    @property
    def forgotten_index(self) -> int:
        """Changes up to here are no longer known."""
        return self._forgotten

    def add(self, index: int, changes: Sequence[Change]) -> None:
        """Append what the entry at `index` changed; indexes must grow."""
        assert index > self._last, "changes arrive in log order"
        self._last = index
        if changes:
            self._ring.append((index, len(changes), lines((index, change) for change in changes)))
            self._count += len(changes)
        while self._count > self._changes_max and len(self._ring) > 1:
            self._forgotten, dropped, _ = self._ring.popleft()
            self._count -= dropped

    def skip(self, index: int) -> None:
        """The state jumped to `index`: what changed up to there is not known."""
        assert index >= self._last, "the state never goes back"
        self._ring.clear()
        self._count = 0
        self._last = self._forgotten = index

    def wake(self) -> None:
        """Tell the followers that something was added; once a batch."""
        if self._woken is not None:
            self._woken.set()
            self._woken = None

    def after(self, index: int, limit: int) -> tuple[int, int, bytes]:
        """Changes with an index above `index`, whole indexes, at most about `limit` of them.

        Returns:
            (last index among them, how many they are, their lines); (`index`, 0, b"") if there are none.
        """
        count, found = 0, []
        for at in range(self._position(index), len(self._ring)):
            index, changes, data = self._ring[at]
            found.append(data)
            count += changes
            if count >= limit:
                break
        return index, count, b"".join(found)

    async def wait(self, index: int, timeout_s: float) -> bool:
        """Wait for anything above `index`, or the next `wake`; False if neither came within `timeout_s`."""
        if self._last > index:
            return True
        woken = self._woken = self._woken or asyncio.Event()
        try:
            async with asyncio.timeout(timeout_s):
                await woken.wait()
        except TimeoutError:
            return False
        return True

    def _position(self, index: int) -> int:
        """First place in the ring with a higher index; a deque indexes from its ends in O(n/64)."""
        low, high = 0, len(self._ring)
        while low < high:
            middle = (low + high) // 2
            if self._ring[middle][0] <= index:
                low = middle + 1
            else:
                high = middle
        return low
