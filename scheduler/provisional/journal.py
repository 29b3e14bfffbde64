"""The file that makes a fork durable: a checkpoint, followed by the commands that were applied since.

Each record is a length, a CRC-32 and MessagePack data. The file is replaced atomically when it is compacted. After a
merge only a checkpoint without a fork remains, which keeps the indexes of later forks increasing. All methods block.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Final
from zlib import crc32

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from raft.protocols import Disk
from raft.storage.recovery import SECTOR_BYTES
from scheduler.provisional.fork import Entry, Ledger
from skerry.base.decoding import DECODE_ERRORS

FILE_NAME: Final = "provisional.journal"
COMPACT_BYTES: Final = 4 << 20
"""The file is compacted when its commands take up this much more than its checkpoint."""
_TEMPORARY_NAME: Final = "provisional.new"
_DAMAGED_DIRECTORY: Final = "damaged"
_HEADER: Final = struct.Struct("<QI")
_BATCH_BYTES_MAX: Final = 1 << 32
"""No batch of commands is this long, so a header that says so is damaged."""


class Checkpoint(Struct, frozen=True, array_like=True):
    """A fork at `index`. Without a `ledger`, the fork has been merged."""

    index: int = 0
    term: int = 0
    ledger: Ledger | None = None
    snapshot: bytes = b""
    has_orphans: bool = False
    """Whether agents may still run the work of a journal that was damaged."""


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

    def load(self) -> tuple[Checkpoint, list[Entry]]:
        """Return the checkpoint and the commands after it. A last write that a crash interrupted is ignored.

        Raises:
            ValueError: Something that had been synced is damaged.
            OSError: The file cannot be read.
        """
        with closing(self._disk.open(FILE_NAME)) as file:
            data = file.read_at(0, file.size())
        try:
            head, *rest = _records(data)
            batches = [msgspec.msgpack.decode(record, type=list[Entry]) for record in rest]
            return msgspec.msgpack.decode(head, type=Checkpoint), [entry for batch in batches for entry in batch]
        except DECODE_ERRORS as error:
            raise ValueError(str(error)) from None

    def set_aside(self) -> str:
        """Move a damaged journal out of the way, and return where it is now."""
        self._disk.set_aside(FILE_NAME, _DAMAGED_DIRECTORY)
        self._disk.sync_directory()
        return f"{_DAMAGED_DIRECTORY}/ in the data directory"

    def rewrite(self, checkpoint: Checkpoint) -> None:
        """Durably replace the journal. Raises OSError."""
        self._end = None
        record = _record(checkpoint)
        if _TEMPORARY_NAME in self._disk.names():
            self._disk.remove(_TEMPORARY_NAME)
        try:
            with closing(self._disk.open(_TEMPORARY_NAME, create=True)) as file:
                file.write_at(0, record)
                file.sync()
        except OSError:
            with suppress(OSError):  # a partial checkpoint would take the space that the Raft log needs
                self._disk.remove(_TEMPORARY_NAME)
            raise
        self._disk.rename(_TEMPORARY_NAME, FILE_NAME)
        self._disk.sync_directory()
        self._end = self._checkpoint_bytes = len(record)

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


def _records(data: bytes) -> Iterator[bytes]:
    """Yield the intact records. Each was synced before the next was written, so only the last can be torn."""
    offset = 0
    while (body := _body_at(data, offset)) is not None:
        yield body
        offset += _HEADER.size + len(body)
    is_followed = any(_body_at(data, later) for later in range(offset + 1, len(data)))
    if not offset or is_followed or not _is_partly_unwritten(data, offset):
        raise ValueError(f"the record at byte {offset} fails its checksum")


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
