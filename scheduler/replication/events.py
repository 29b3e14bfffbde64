"""A bounded in-memory buffer of recent state changes, which feeds the event stream.

Each subscriber tracks the last log index it has seen. The changes of one index are kept or dropped together. A
subscriber that falls behind the buffer is notified of the gap. Changes are stored as encoded JSON lines, so that they
are encoded only once and Python's garbage collector does not traverse them.

Every snapshot stores the buffer (see `history`): first its `dropped_index`, then lists of rows.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter

import msgspec

from scheduler.model.limits import EVENT_BYTES_MAX
from scheduler.state.results import Change

CHANGES_MAX = 65_536
_BLOCK_BYTES = 64 << 10
"""Rows are compressed together up to this size."""

_Row = tuple[int, int, bytes]
"""(log index, number of changes, encoded lines)"""

_encoder = msgspec.json.Encoder()
_index_decoder = msgspec.msgpack.Decoder(int)
_block_decoder = msgspec.msgpack.Decoder(list[_Row])


def encode_lines(changes: Iterable[tuple[int, Change]], time_ms: int = 0) -> bytes:
    """Encode (log index, change) pairs as JSON lines. `time_ms` is the Unix time of their command, or 0 if unknown."""
    when = {"time_ms": time_ms} if time_ms else {}
    return _encoder.encode_lines(
        [{"v": 1, "k": kind, "index": index, **when, **fields} for index, (kind, fields) in changes]
    )


class EventBroker:
    """A ring buffer of state changes, ordered by log index.

    Args:
        changes_max: How many changes to keep, within `EVENT_BYTES_MAX`. The oldest indexes are dropped whole.
    """

    def __init__(self, *, changes_max: int = CHANGES_MAX) -> None:
        self._ring: deque[_Row] = deque()
        self._count = 0
        self._size_bytes = 0
        self._changes_max = changes_max
        self._dropped_index = 0
        self._last = 0
        self._woken: asyncio.Event | None = None
        """Set by the next `wake`. None while no subscriber is waiting."""

    @property
    def last_index(self) -> int:
        """The highest index added or advanced to."""
        return self._last

    @property
    def dropped_index(self) -> int:
        """Changes up to and including this index are no longer available."""
        return self._dropped_index

    def add(self, index: int, changes: Sequence[Change], time_ms: int = 0) -> None:
        """Append the changes made by the entry at `index`. Indexes must increase."""
        assert index > self._last, "changes arrive in log order"
        self._last = index
        if changes:
            self._append((index, len(changes), encode_lines(((index, change) for change in changes), time_ms)))

    def _append(self, row: _Row) -> None:
        self._ring.append(row)
        self._count += row[1]
        self._size_bytes += len(row[2])
        while (self._count > self._changes_max or self._size_bytes > EVENT_BYTES_MAX) and len(self._ring) > 1:
            self._dropped_index, dropped, lines = self._ring.popleft()
            self._count -= dropped
            self._size_bytes -= len(lines)

    def freeze(self, index: int) -> Iterator[bytes]:
        """Return the changes up to `index` for a snapshot. The result may be read later, in another thread."""
        return _blocks(min(self._dropped_index, index), tuple(self._ring), index)

    def restore(self, index: int, frozen: Sequence[bytes] = ()) -> None:
        """Jump to `index`, with the changes from `freeze`. Without them, all earlier changes are dropped."""
        assert index >= self._last, "the state never goes back"
        self._ring.clear()
        self._count = self._size_bytes = 0
        self._last = index
        self._dropped_index = _index_decoder.decode(frozen[0]) if frozen else index
        for block in frozen[1:]:
            for row in _block_decoder.decode(block):
                self._append(row)

    def empty(self) -> EventBroker:
        """Return a new broker with the same limit."""
        return EventBroker(changes_max=self._changes_max)

    def wake(self) -> None:
        """Wake the subscribers. Called once per applied batch."""
        if self._woken is not None:
            self._woken.set()
            self._woken = None

    def after(self, index: int, limit: int) -> tuple[int, int, bytes]:
        """Return about `limit` changes after `index`, never splitting an index.

        Returns:
            (last index, number of changes, encoded lines), or (`index`, 0, b"") if there are none.
        """
        count, chunks = 0, []
        for at in range(bisect_right(self._ring, index, key=itemgetter(0)), len(self._ring)):
            index, changes, data = self._ring[at]
            chunks.append(data)
            count += changes
            if count >= limit:
                break
        return index, count, b"".join(chunks)

    async def wait(self, index: int, timeout_s: float) -> bool:
        """Wait for an index above `index` or for the next `wake`. Returns False on timeout."""
        if self._last > index:
            return True
        woken = self._woken = self._woken or asyncio.Event()
        try:
            async with asyncio.timeout(timeout_s):
                await woken.wait()
        except TimeoutError:
            return False
        return True


def _blocks(dropped_index: int, rows: Sequence[_Row], last_index: int) -> Iterator[bytes]:
    yield msgspec.msgpack.encode(dropped_index)
    block, size_bytes = list[_Row](), 0
    for row in rows[: bisect_right(rows, last_index, key=itemgetter(0))]:
        block.append(row)
        size_bytes += len(row[2])
        if size_bytes >= _BLOCK_BYTES:
            yield msgspec.msgpack.encode(block)
            block, size_bytes = [], 0
    yield msgspec.msgpack.encode(block)
