"""A key-value state machine for the Raft benchmark."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from zlib import crc32

import msgspec

from raft.messages import COMMAND, Entry

_SEPARATOR = b"\0"


def write(key: bytes, value: bytes) -> bytes:
    """Encode a write. The key must not contain a zero byte."""
    return key + _SEPARATOR + value


class Values:
    """Satisfies `raft.protocols.StateMachine`; `table` is for reading."""

    is_usable = True

    def __init__(self) -> None:
        self.table: dict[bytes, bytes] = {}
        self._checksum = 0

    def apply(self, entries: Sequence[Entry]) -> Sequence[int]:
        """Apply the entries and return their indexes."""
        table, checksum = self.table, self._checksum
        for entry in entries:
            if entry.kind == COMMAND:
                key, _, value = entry.data.partition(_SEPARATOR)
                table[key] = value
                checksum = crc32(entry.data, checksum)
        self._checksum = checksum
        return [entry.index for entry in entries]

    def is_snapshot_due(self, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
        """Leave it to the configured limits, because entries are cheap to apply."""
        return False

    def freeze(self) -> Frozen:
        """Return a shallow copy, which is safe because values are immutable."""
        return Frozen(dict(self.table), self._checksum)

    def load(self, index: int, term: int, chunks: Iterable[bytes]) -> tuple[int, dict[bytes, bytes]]:
        """Decode a snapshot. Raises ValueError."""
        try:
            return msgspec.msgpack.decode(b"".join(chunks), type=tuple[int, dict[bytes, bytes]])
        except msgspec.DecodeError as error:
            raise ValueError(f"this is no state of values: {error}") from None

    def install(self, loaded: tuple[int, dict[bytes, bytes]]) -> None:
        """Replace the state."""
        self._checksum, self.table = loaded


class Frozen:
    """The state at one log index."""

    def __init__(self, table: dict[bytes, bytes], checksum: int) -> None:
        self._table = table
        self._checksum = checksum

    def chunks(self) -> Iterator[bytes]:
        """Yield the serialized state."""
        yield msgspec.msgpack.encode((self._checksum, self._table))

    def digest(self) -> str:
        """Return a checksum of all writes, in order."""
        return f"1:{self._checksum:08x}"

    def release(self) -> None:
        """Do nothing: the copy holds no resources."""
