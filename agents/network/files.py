"""The files through which an agent passes its view of the network to its DNS server and to its successor.

Nothing here is synced, because no workload survives a power loss and the next session sends a new catalog.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec

from agents.network.overlay import NodeCatalog
from agents.network.policy import LocalWorkload
from cluster.runtime.files import replacing
from scheduler.model.networking.catalog import CatalogUpdate

DELTA_BYTES_MIN: Final = 1 << 20
"""The catalog file is rewritten once its deltas are larger than both this and its snapshot."""
_LENGTH_BYTES: Final = 4


class Snapshot(NamedTuple):
    """The arguments of a `NodeCatalog`."""

    committed: CatalogUpdate
    overlay: CatalogUpdate | None
    unreachable: tuple[tuple[str, int], ...] = ()


def replace_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace a file atomically, after creating its directory. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path, mode) as file:
        file.write(data)
        os.fchmod(file.fileno(), mode)  # whatever the umask is


def read_workloads(path: Path) -> tuple[LocalWorkload, ...]:
    """Return the workloads in a node's state file, or none if it is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=tuple[LocalWorkload, ...])
    except (OSError, msgspec.MsgspecError):
        return ()


def read_topics(path: Path) -> list[str]:
    """Return a saved `Subscription.used`, or none if it is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[str])
    except (OSError, msgspec.MsgspecError):
        return []


def read_address_history(path: Path) -> list[tuple[str, str]]:
    """Return a saved `AddressPool.history`, or none if it is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[tuple[str, str]])
    except (OSError, msgspec.MsgspecError):
        return []


class CatalogWriter:
    """Writes the catalog file: a snapshot and the deltas since, each in MessagePack after its length."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._room_bytes = 0

    @property
    def needs_snapshot(self) -> bool:
        """Whether the next write must be a snapshot. That is so at first, after an error, and after many deltas."""
        return self._room_bytes <= 0

    def write_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the file. Raises OSError."""
        self._room_bytes, record = 0, _framed(snapshot)
        replace_file(self._path, record)
        self._room_bytes = max(DELTA_BYTES_MIN, len(record))

    def append(self, delta: CatalogUpdate) -> None:
        """Append a delta. The snapshot must have no overlay, and avoid no endpoint. Raises OSError."""
        # A failed write may leave half a record. The room then stays 0, which forces a snapshot.
        room_bytes, self._room_bytes, record = self._room_bytes, 0, _framed(delta)
        with open(os.open(self._path, os.O_WRONLY | os.O_APPEND), "wb") as file:
            file.write(record)
        self._room_bytes = room_bytes - len(record)


class CatalogReader:
    """Follows the catalog file.

    Attributes:
        catalogs: What the file held at the last `refresh`.
    """

    def __init__(self, path: Path) -> None:
        self.catalogs = NodeCatalog()
        self._path = path
        self._file: BinaryIO | None = None
        """The file stays open, so that its inode number cannot be reused for the file that replaces it."""
        self._offset = 0

    def refresh(self) -> bool:
        """Read the new records, and return whether there were any. Reading ends at a missing file or a damaged one."""
        has_read = False
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            if self._file is None or os.fstat(self._file.fileno()).st_ino != self._path.stat().st_ino:
                self.close()
                self._file, self._offset = self._path.open("rb", buffering=0), 0
            size = os.fstat(self._file.fileno()).st_size  # the path may lead to yet another file by now
            while self._offset < size and self._read_record(self._file, size):
                has_read = True
        return has_read

    def _read_record(self, file: BinaryIO, size: int) -> bool:
        """Apply the next record, or return False if it is incomplete. The first record is the snapshot."""
        start = self._offset + _LENGTH_BYTES
        length = int.from_bytes(os.pread(file.fileno(), _LENGTH_BYTES, self._offset))
        if start + length > size:  # it is still being written
            return False
        record = os.pread(file.fileno(), length, start)
        if self._offset:
            self.catalogs.replay(msgspec.msgpack.decode(record, type=CatalogUpdate))
        else:
            self.catalogs = NodeCatalog(*msgspec.msgpack.decode(record, type=Snapshot))
        self._offset = start + length
        return True

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _framed(value: object) -> bytes:
    record = msgspec.msgpack.encode(value)
    return len(record).to_bytes(_LENGTH_BYTES) + record
