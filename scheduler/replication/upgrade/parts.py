"""Split a snapshot into `UpgradeState` commands, and put it together again."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from raft.messages import Entry
from scheduler.model import commands
from scheduler.model.commands import UpgradeState


class UpgradedSnapshot(Struct, frozen=True):
    """The stream of a snapshot under the new rules, and its position in the log."""

    index: int
    term: int
    data: bytes

    def parts(self, part_bytes: int) -> Iterator[UpgradeState]:
        """Yield the commands that carry the snapshot, in order."""
        for offset in range(0, len(self.data), part_bytes):
            end = offset + part_bytes
            yield UpgradeState(self.index, self.term, offset, self.data[offset:end], end >= len(self.data))


class PartCollector:
    """Collects the parts in a log. The outcome depends only on the entries, so it is the same on every replica."""

    def __init__(self) -> None:
        self._term = 0
        """The term of the entries that hold `_data`. A leader proposes only one snapshot, but may start it again."""
        self._data = bytearray()

    def add(self, entry: Entry) -> UpgradedSnapshot | None:
        """Return the snapshot if this command completes one. Raises like `commands.decode`."""
        part = commands.decode(entry.data)
        if not isinstance(part, UpgradeState):
            return None
        if part.offset == 0:
            self._term, self._data = entry.term, bytearray()
        if (entry.term, part.offset) != (self._term, len(self._data)):
            return None
        self._data += part.data
        if not part.is_last:
            return None
        data, self._data = bytes(self._data), bytearray()
        return UpgradedSnapshot(part.index, part.term, data)
