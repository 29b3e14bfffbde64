"""The file that makes a fork durable: a checkpoint, followed by the commands that were applied since.

Each record is a length, a CRC-32 and MessagePack data. The file is replaced atomically when it is compacted. After a
merge only a checkpoint without a fork remains, which keeps the indexes of later forks increasing. All methods block.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Final, TypeVar
from zlib import crc32

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from cluster.protocols import Disk
from cluster.serialization.decoding import DECODE_ERRORS
from raft.storage.recovery import SECTOR_BYTES
from scheduler.provisional.fork import Entry, Ledger

FILE_NAME: Final = "provisional.journal"
COMPACT_BYTES: Final = 4 << 20
"""The file is compacted when its commands take up this much more than its checkpoint."""
_TEMPORARY_NAME: Final = "provisional.new"
_DAMAGED_DIRECTORY: Final = "damaged"
COPY_NAME: Final = "provisional.damaged"
_HEADER: Final = struct.Struct("<QI")
_BATCH_BYTES_MAX: Final = 1 << 32
"""No batch of commands is this long, so a header that says so is damaged."""
_T = TypeVar("_T")


class Checkpoint(Struct, frozen=True, array_like=True):
    """A fork at `index`. Without a `ledger`, the fork has been merged."""

    index: int = 0
    term: int = 0
    ledger: Ledger | None = None
    snapshot: bytes = b""
    has_orphans: bool = False
    """Whether agents may still run the work of a journal that was damaged."""


class Contents(Struct, frozen=True):
    """What could be read from a journal. None stands for a damaged checkpoint, or for a gap among the commands."""

    checkpoint: Checkpoint | None
    entries: list[Entry | None]


class Journal:
    """The journal in a replica's data directory."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._end: int | None = None
        """Where the next record goes, or None if the end of the file is not known to be intact."""
        self._checkpoint_bytes = 0

    @property
    def exists(self) -> bool:
        """Whether this replica has ever had a fork."""
        return FILE_NAME in self._disk.names()

    @property
    def needs_checkpoint(self) -> bool:
        """Whether `rewrite` must be called before the next `append`."""
        return self._end is None or self._end > 2 * self._checkpoint_bytes + COMPACT_BYTES

    def load(self) -> Contents:
        """Return the intact records. A last write that a crash interrupted is ignored. Raises OSError."""
        head, *rest = _records(self._read())
        entries: list[Entry | None] = []
        for record in rest:
            batch = _decode(record, list[Entry])
            entries += [None] if batch is None else batch
        return Contents(_decode(head, Checkpoint), entries)

    def _read(self) -> bytes:
        with closing(self._disk.open(FILE_NAME)) as file:
            return file.read_at(0, file.size())

    def keep_copy(self) -> None:
        """Copy a damaged journal to `COPY_NAME`. It stays in use until the next checkpoint. Raises OSError."""
        self._replace(COPY_NAME, self._read())

    def set_aside(self) -> str:
        """Move an unreadable journal out of the way, and return where it is now."""
        self._disk.set_aside(FILE_NAME, _DAMAGED_DIRECTORY)
        self._disk.sync_directory()
        return f"{_DAMAGED_DIRECTORY}/ in the data directory"

    def rewrite(self, checkpoint: Checkpoint) -> None:
        """Durably replace the journal. Raises OSError."""
        self._end = None
        record = _record(checkpoint)
        self._replace(FILE_NAME, record)
        self._end = self._checkpoint_bytes = len(record)

    def _replace(self, name: str, data: bytes) -> None:
        if _TEMPORARY_NAME in self._disk.names():
            self._disk.remove(_TEMPORARY_NAME)
        try:
            with closing(self._disk.open(_TEMPORARY_NAME, create=True)) as file:
                file.write_at(0, data)
                file.sync()
        except OSError:
            with suppress(OSError):  # a partial checkpoint would take the space that the Raft log needs
                self._disk.remove(_TEMPORARY_NAME)
            raise
        self._disk.rename(_TEMPORARY_NAME, name)
        self._disk.sync_directory()

    def append(self, entries: Sequence[Entry]) -> None:
        """Durably add commands. Raises OSError, after which a restart may or may not find them."""
        assert self._end is not None, "a checkpoint comes first"
        # A record that ends in a zero byte would look torn once it is damaged. Readers ignore the extra item.
        record = _record([(*astuple(entry), True) for entry in entries])
        offset, self._end = self._end, None
        with closing(self._disk.open(FILE_NAME)) as file:
            file.write_at(offset, record)
            file.sync()
        self._end = offset + len(record)


def _record(value: object) -> bytes:
    body = msgspec.msgpack.encode(value)
    return _HEADER.pack(len(body), crc32(body)) + body


def _body_at(data: bytes, offset: int) -> bytes | None:
    start = offset + _HEADER.size
    if start > len(data):
        return None
    length, checksum = _HEADER.unpack_from(data, offset)
    body = data[start : start + length] if 0 < length <= len(data) - start else None
    return body if body is not None and crc32(body) == checksum else None


def _decode(record: bytes | None, kind: type[_T]) -> _T | None:
    try:
        return None if record is None else msgspec.msgpack.decode(record, type=kind)
    except DECODE_ERRORS:
        return None


def _records(data: bytes) -> Iterator[bytes | None]:
    """Yield the intact records, and None for each damaged stretch. There is at least one item."""
    offset = 0
    while True:
        while (body := _body_at(data, offset)) is not None:
            yield body
            offset += _HEADER.size + len(body)
        following = _next_record(data, offset)
        # Each record was synced before the next was written, so only the last can be torn.
        if not offset or following is not None or not _is_partly_unwritten(data, offset):
            yield None
        if following is None:
            return
        offset = following


def _next_record(data: bytes, damaged: int) -> int | None:
    """Return the offset of the first intact record after a damaged one."""
    if damaged + _HEADER.size <= len(data):
        # A search is slow and runs through the text of job files, so it is only for a length that leads nowhere.
        end: int = damaged + _HEADER.size + _HEADER.unpack_from(data, damaged)[0]
        if end == len(data):
            return None
        if _body_at(data, end):
            return end
    return next((later for later in range(damaged + 1, len(data)) if _body_at(data, later)), None)


def _is_partly_unwritten(data: bytes, offset: int) -> bool:
    """Return whether the last record lacks its end or one of its sectors, as after a power loss during its write.

    A record that was written completely may have been acknowledged, so it must not be dropped silently. As for the Raft
    log, a sector is assumed to be written atomically, and to read as zeros until then.
    """
    start = offset + _HEADER.size
    if start > len(data) or data.endswith(b"\0"):
        return True
    sectors = range(offset - offset % SECTOR_BYTES, len(data), SECTOR_BYTES)
    if any(not any(data[max(sector, offset) : sector + SECTOR_BYTES]) for sector in sectors):
        return True
    length, checksum = _HEADER.unpack_from(data, offset)
    # If the checksum fits the rest of the file, the record is complete and its length is damaged.
    return len(data) - start < length < _BATCH_BYTES_MAX and (start == len(data) or crc32(data[start:]) != checksum)
