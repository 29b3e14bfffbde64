"""The in-memory Raft log (§5.3), and tracking of the part that is not yet on disk.

`Log` keeps three parallel lists: entries, rolling prefix hashes and cumulative sizes. Each hash is computed once, and
finding how many entries fit in a message takes one bisection. Positions are relative to a base, the position before the
first entry, so compaction does not renumber entries.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from zlib import crc32

from google_crc32c import extend as crc32c

from raft.messages import Base, Entry

ENTRY_OVERHEAD_BYTES = 24
"""Size counted per entry in addition to its data: term, index, kind and framing."""

HASH_START = 0x5343_4552_5259_0001
"""The prefix hash of the empty log."""

EMPTY_BASE = Base(0, 0, HASH_START)
"""The base of a log that was never compacted."""

HASH_SAMPLE_INTERVAL = 64
"""For long batches the trace records hashes only at multiples of this index."""

_MASK64 = (1 << 64) - 1
_MASK32 = (1 << 32) - 1
_ODD = 0x9E37_79B9_7F4A_7C15


def next_hash(previous: int, entry: Entry) -> int:
    """Return the 64-bit prefix hash at `entry`, given the hash before it.

    Two CRCs with different polynomials give 64 independent bits, and the multiplication makes the chain depend on
    order. This detects divergence and bugs, not forgery.
    """
    data = entry.data
    mixed: int = (crc32c(previous >> 32, data) << 32) | crc32(data, previous & _MASK32)
    return ((mixed ^ (entry.term << 2 | entry.kind)) * _ODD + entry.index + len(data)) & _MASK64


def entry_bytes(data_bytes: int) -> int:
    """Return the size that an entry with `data_bytes` of data counts for in size limits."""
    return data_bytes + ENTRY_OVERHEAD_BYTES


class Log:
    """Consecutive entries from `first_index` to `last_index`.

    Attributes:
        base_index: The position before the first entry. Everything up to it is committed and in a snapshot.
        last_index: Index of the newest entry; 0 if there never was one.
    """

    def __init__(self, entries: Sequence[Entry] = (), base: Base = EMPTY_BASE) -> None:
        self.base_index = self.last_index = base.index
        self._base_term = base.term
        self._entries: list[Entry] = []
        self._hashes: list[int] = [base.prefix_hash]
        self._ends: list[int] = [0]
        self.extend(entries)

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def base(self) -> Base:
        """The index, term and prefix hash of the position before the first entry."""
        return Base(self.base_index, self._base_term, self._hashes[0])

    def base_at(self, index: int) -> Base:
        """Return the base that the log would have if compacted up to `index`."""
        return Base(index, self.term_at(index), self.hash_at(index))

    @property
    def first_index(self) -> int:
        """Index of the oldest entry held (or of the next one, when the log is empty)."""
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        """Term of the newest entry, 0 in a log that never had one."""
        return self._entries[-1].term if self._entries else self._base_term

    @property
    def size_bytes(self) -> int:
        """Total size of the entries, as counted by `entry_bytes`."""
        return self._ends[-1] - self._ends[0]

    def term_at(self, index: int) -> int:
        """Term of the entry at `index`; 0 for index 0 and for an index outside the log."""
        offset = index - self.base_index
        if 0 < offset <= len(self._entries):
            return self._entries[offset - 1].term
        return self._base_term if offset == 0 else 0

    def matches(self, index: int, term: int) -> bool:
        """Whether the log holds (term, index): by Log Matching, the whole prefix is then the same."""
        return self.base_index <= index <= self.last_index and self.term_at(index) == term

    def entry(self, index: int) -> Entry:
        """The entry at `index`, which must be held."""
        assert self.base_index < index <= self.last_index, "entry outside the log"
        return self._entries[index - self.base_index - 1]

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Entries `first`..`last`, both included."""
        assert self.base_index < first <= last + 1 <= self.last_index + 1, "slice outside the log"
        return tuple(self._entries[first - self.base_index - 1 : last - self.base_index])

    def hash_at(self, index: int) -> int:
        """Rolling hash over all entries up to `index`, compacted ones included."""
        assert index >= self.base_index, "the prefix is compacted"
        return self._hashes[index - self.base_index]

    def bytes_between(self, after: int, upto: int) -> int:
        """Bytes of the entries after `after` up to and including `upto`."""
        return self._ends[upto - self.base_index] - self._ends[after - self.base_index]

    def last_fitting_index(self, after: int, bytes_max: int) -> int:
        """Return the last index such that the entries after `after` fit in `bytes_max`, taking at least one entry."""
        offset = after - self.base_index
        fits = bisect_right(self._ends, self._ends[offset] + bytes_max) - 1
        return self.base_index + max(fits, min(offset + 1, len(self._entries)))

    def extend(self, entries: Sequence[Entry]) -> None:
        """Append entries that follow the last one."""
        assert not entries or entries[0].index == self.last_index + 1, "entries must follow the log's end"
        add_hash, add_end = self._hashes.append, self._ends.append
        rolling, end = self._hashes[-1], self._ends[-1]
        for entry in entries:  # `next_hash` inlined: this loop is the per-entry cost
            data = entry.data
            size = len(data)
            mixed = (crc32c(rolling >> 32, data) << 32) | crc32(data, rolling & _MASK32)
            rolling = ((mixed ^ (entry.term << 2 | entry.kind)) * _ODD + entry.index + size) & _MASK64
            end += size + ENTRY_OVERHEAD_BYTES
            add_hash(rolling)
            add_end(end)
        self._entries += entries
        self.last_index += len(entries)

    def truncate(self, from_index: int) -> None:
        """Remove the entry at `from_index` and all later entries."""
        offset = from_index - self.base_index
        assert 0 < offset <= len(self._entries), "truncation outside the log"
        self.last_index = from_index - 1
        del self._entries[offset - 1 :]
        del self._hashes[offset:]
        del self._ends[offset:]

    def first_index_of_term(self, index: int) -> int:
        """Return the first index in the log that has the same term as `index`."""
        term = self.term_at(index)
        earlier = range(self.first_index, index)  # terms never decrease along the log, so bisection works
        return self.first_index + bisect_left(earlier, term, key=self.term_at)

    def last_index_of_term(self, term: int, upto: int) -> int:
        """Last index ≤ `upto` whose term is `term`, or 0 when none is known."""
        candidates = range(self.first_index, min(upto, self.last_index) + 1)
        last = self.base_index + bisect_right(candidates, term, key=self.term_at)
        return last if 0 < last <= upto and self.term_at(last) == term else 0

    def compact(self, index: int) -> None:
        """Drop the entries up to `index`, which a snapshot covers (§7)."""
        offset = index - self.base_index
        assert 0 <= offset <= len(self._entries), "compaction outside the log"
        self.base_index, self._base_term = index, self.term_at(index)
        del self._entries[:offset]
        del self._hashes[:offset]
        del self._ends[:offset]

    def reset(self, base: Base) -> None:
        """Drop all entries and restart the log after `base` (§7)."""
        self.base_index = self.last_index = base.index
        self._base_term = base.term
        self._entries, self._hashes, self._ends = [], [base.prefix_hash], [0]

    def sample_hashes(self, first: int, last: int) -> tuple[tuple[int, int], ...]:
        """Return (index, prefix hash) pairs for the trace: all of a short range, else every 64th and `last`."""
        hashes, base = self._hashes, self.base_index
        if last - first < 8:
            return tuple(zip(range(first, last + 1), hashes[first - base : last + 1 - base], strict=True))
        indexes = [*range(first + (-first) % HASH_SAMPLE_INTERVAL, last, HASH_SAMPLE_INTERVAL), last]
        return tuple([(index, hashes[index - base]) for index in indexes])


class _Write:
    """A `Persist` in flight. `last` shrinks when some of its entries are overwritten."""

    __slots__ = ("last", "number", "started_ns", "with_hard_state")

    def __init__(self, number: int, last: int, with_hard_state: bool, started_ns: int) -> None:
        self.number = number
        self.last = last
        self.with_hard_state = with_hard_state
        self.started_ns = started_ns


class Unstable:
    """Track writes in flight, and so which entries and hard state have reached the local disk.

    Invariant: `index` never covers an entry whose bytes on disk and in memory may differ. Overwriting a suffix
    removes it from every write in flight. A late completion therefore cannot mark it durable, even if a later write
    brings back the same term and index (the ABA race: 5@2, then 5@3, then 5@2 again).

    Attributes:
        index: The disk matches the in-memory log up to this index.
        hard_state_durable: Whether no change of term or vote is in flight.
        oldest_write_ns: When the oldest write in flight started, or None.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self.hard_state_durable = True
        self.oldest_write_ns: int | None = None
        self._number = 0
        self._inflight: deque[_Write] = deque()
        self._hard_state_writes = 0

    def begin(self, last_index: int, with_hard_state: bool, now_ns: int) -> int:
        """Register a write that covers the log up to `last_index`, and return its number."""
        self._number += 1
        self._inflight.append(_Write(self._number, last_index, with_hard_state, now_ns))
        self._hard_state_writes += with_hard_state
        self._refresh()
        return self._number

    def overwritten(self, from_index: int) -> None:
        """Stop counting earlier writes for the entries from `from_index` on, which were replaced in memory."""
        self.index = min(self.index, from_index - 1)
        for write in self._inflight:
            write.last = min(write.last, from_index - 1)

    def completed(self, number: int, last_term: int, last_index: int, log: Log) -> None:
        """Mark all writes up to `number` as durable. The log on disk now ends at (last_term, last_index)."""
        assert number <= self._number, "an unknown write completed"
        written_index = 0
        while self._inflight and self._inflight[0].number <= number:
            write = self._inflight.popleft()
            self._hard_state_writes -= write.with_hard_state
            written_index = write.last
        self._refresh()
        if log.matches(last_index, last_term):
            self.index = max(self.index, min(written_index, last_index))

    def _refresh(self) -> None:
        self.hard_state_durable = self._hard_state_writes == 0
        self.oldest_write_ns = self._inflight[0].started_ns if self._inflight else None
