"""Snapshot files: write them atomically, receive them in chunks and verify them when reading.

Integers are little-endian:

======== ==========================================================================================
part     content
======== ==========================================================================================
prelude  magic ``SkSn``, format, length and CRC32C of the header, the header (`SnapshotHeader`)
records  repeated: length (1 byte to 256 KiB), CRC32C and state bytes
trailer  length 0, CRC32C of everything before it (the file's checksum), magic ``SkSe``
======== ==========================================================================================

A file with its final name is complete and durable. ``.new`` files are being written and ``.part`` files are being
received. After a restart, receiving resumes after the last intact record.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress

import google_crc32c
import msgspec

from cluster.protocols import Disk, File
from cluster.serialization.decoding import DECODE_ERRORS
from raft.errors import StoreCorrupt, StoreTooNew
from raft.messages import Snapshot, SnapshotChunk, SnapshotHeader, SnapshotId

FORMAT_VERSION = 1
RECORD_BYTES_MAX = 256 << 10
"""Maximum state bytes per record. Larger chunks are split."""
HEADER_BYTES_MAX = 1 << 20
SYNC_EVERY_BYTES = 1 << 20
"""A growing file is synced at this interval, so that log syncs never wait behind more data than this."""

_PRELUDE = struct.Struct("<4sIII")
_RECORD = struct.Struct("<II")
_TRAILER = struct.Struct("<II4s")
_MAGIC, _END = b"SkSn", b"SkSe"
_PREFIX, _SUFFIX, _NEW, _PART, _DAMAGED = "snap-", ".snap", ".new", ".part", ".damaged"

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(SnapshotHeader)


class SnapshotDamaged(StoreCorrupt):
    """A snapshot file is corrupt or missing."""


def is_snapshot_file(name: str) -> bool:
    """Whether a file in the data directory belongs to this module."""
    return name.startswith(_PREFIX) and name.endswith((_SUFFIX, _NEW, _PART, _DAMAGED))


def file_name(snapshot: SnapshotId, suffix: str = _SUFFIX) -> str:
    """Return a snapshot's file name. Names sort by index."""
    return (
        f"{_PREFIX}{snapshot.index:016d}-{snapshot.term:016d}-{snapshot.size_bytes:x}-{snapshot.checksum:08x}{suffix}"
    )


class _Appender:
    """Append to a file, keeping a running checksum and syncing periodically."""

    def __init__(self, file: File) -> None:
        self._file = file
        self._unsynced = 0
        self.size = 0
        self.checksum = 0

    def add(self, *parts: bytes) -> None:
        """Append bytes."""
        data = b"".join(parts)
        self._file.write_at(self.size, data)
        self.size += len(data)
        self.checksum = google_crc32c.extend(self.checksum, data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_EVERY_BYTES:
            self._file.sync()
            self._unsynced = 0


def write_file(file: File, header: SnapshotHeader, chunks: Iterable[bytes]) -> Snapshot:
    """Write a whole snapshot into an empty file and sync it; raises OSError."""
    appender = _Appender(file)
    head = _encoder.encode(header)
    appender.add(_PRELUDE.pack(_MAGIC, FORMAT_VERSION, len(head), google_crc32c.value(head)), head)
    for chunk in chunks:
        for start in range(0, len(chunk), RECORD_BYTES_MAX):
            data = bytes(chunk[start : start + RECORD_BYTES_MAX])
            appender.add(_RECORD.pack(len(data), google_crc32c.value(data)), data)
    checksum = appender.checksum
    appender.add(_TRAILER.pack(0, checksum, _END))
    file.sync()
    return Snapshot(header, appender.size, checksum)


class Reader:
    """Read and verify a snapshot file sequentially.

    Attributes:
        header: The snapshot's metadata.
        offset: Number of bytes verified so far.
        snapshot: The verified snapshot, set once `records` is exhausted.
    """

    def __init__(self, file: File, name: str) -> None:
        self._file = file
        self._name = name
        self._checksum = 0
        self.offset = 0
        self.header = self._read_header()
        self.snapshot: Snapshot | None = None

    def records(self) -> Iterator[bytes]:
        """Yield the state bytes record by record, then set `snapshot`. Raises SnapshotDamaged."""
        while True:
            length, checksum = _RECORD.unpack(self._peek(self.offset, _RECORD.size))
            if length == 0:
                self._end()
                return
            if length > RECORD_BYTES_MAX:
                raise self._damaged("a record is too long")
            raw = self._peek(self.offset, _RECORD.size + length)
            data = raw[_RECORD.size :]
            if google_crc32c.value(data) != checksum:
                raise self._damaged("record checksum mismatch")
            self._consume(raw)
            yield data

    def _read_header(self) -> SnapshotHeader:
        magic, version, length, checksum = _PRELUDE.unpack(self._peek(0, _PRELUDE.size))
        if magic != _MAGIC or length > HEADER_BYTES_MAX:
            raise self._damaged("invalid magic number or header length")
        raw = self._peek(0, _PRELUDE.size + length)
        if google_crc32c.value(raw[_PRELUDE.size :]) != checksum:
            raise self._damaged("header checksum mismatch")
        if version > FORMAT_VERSION:
            raise StoreTooNew(
                f"the snapshot file {self._name} has format {version}; this version supports {FORMAT_VERSION}",
                hint="start the newer version of Skerry that wrote it",
            )
        try:
            header = _decoder.decode(raw[_PRELUDE.size :])
        except DECODE_ERRORS as error:
            raise self._damaged(f"its header does not parse: {error}") from error
        self._consume(raw)
        return header

    def _end(self) -> None:
        _, checksum, magic = _TRAILER.unpack(self._peek(self.offset, _TRAILER.size))
        if magic != _END or checksum != self._checksum:
            raise self._damaged("file checksum mismatch")
        size = self.offset + _TRAILER.size
        if self._file.size() != size:
            raise self._damaged("data follows the trailer")
        self.snapshot = Snapshot(self.header, size, checksum)

    def _peek(self, offset: int, length: int) -> bytes:
        raw = self._file.read_at(offset, length)
        if len(raw) < length:
            raise self._damaged("it is truncated")
        return raw

    def _consume(self, raw: bytes) -> None:
        self._checksum = google_crc32c.extend(self._checksum, raw)
        self.offset += len(raw)

    def _damaged(self, reason: str) -> SnapshotDamaged:
        return SnapshotDamaged(f"the snapshot file {self._name} is damaged: {reason}", hint="it is not loaded")


def read_file(file: File, name: str) -> Snapshot:
    """Check a whole file.  Raises SnapshotDamaged, OSError."""
    reader = Reader(file, name)
    for _ in reader.records():
        pass
    assert reader.snapshot is not None, "the last record was read"
    return reader.snapshot


def _intact_bytes(file: File, name: str) -> int:
    """Return the length of the intact prefix of a partly received file."""
    offset = 0
    try:
        reader = Reader(file, name)
        offset = reader.offset
        for _ in reader.records():
            offset = reader.offset
    except SnapshotDamaged:
        return offset
    return file.size()


class _Incoming:
    """The one snapshot that is being received."""

    def __init__(self, snapshot: SnapshotId, file: File) -> None:
        self.snapshot = snapshot
        self.file = file
        self.offset = 0
        self.unsynced = 0


class SnapshotStore:
    """The snapshot files of one data directory.

    `write`, `write_chunk`, `read` and `remove` block, so call them in background threads. `write` should have its own.

    Attributes:
        damaged: Names of the corrupt files that `open` found and renamed.
        resumed: How many transfers resumed from a partial file.
    """

    def __init__(self, disk: Disk, complete: list[Snapshot], damaged: list[str]) -> None:
        self._disk = disk
        self._snapshots = tuple(sorted(complete, key=lambda stored: (stored.index, stored.checksum), reverse=True))
        self._lock = threading.Lock()
        self._incoming: _Incoming | None = None
        self.damaged = damaged
        self.resumed = 0

    @classmethod
    def open(cls, disk: Disk) -> SnapshotStore:
        """Verify all snapshots, rename corrupt ones and delete unfinished local ones. Raises OSError."""
        complete: list[Snapshot] = []
        damaged: list[str] = []
        for name in disk.names():
            if not is_snapshot_file(name):
                continue
            if name.endswith(_NEW):
                disk.remove(name)
            elif name.endswith(_SUFFIX):
                found = _verify(disk, name)
                if found is None:
                    damaged.append(name)
                    disk.rename(name, name.removesuffix(_SUFFIX) + _DAMAGED)
                else:
                    complete.append(found)
        disk.sync_directory()
        return cls(disk, complete, damaged)

    @property
    def complete(self) -> tuple[Snapshot, ...]:
        """The complete, durable snapshots, newest first."""
        return self._snapshots

    # -- local snapshots --

    def write(self, header: SnapshotHeader, chunks: Iterable[bytes]) -> Snapshot:
        """Write a local snapshot durably. Raises OSError, or whatever `chunks` raises."""
        temporary = f"{_PREFIX}{header.base.index:016d}-{header.base.term:016d}{_NEW}"
        if temporary in self._disk.names():
            self._disk.remove(temporary)
        file = self._disk.open(temporary, create=True)
        try:
            snapshot = write_file(file, header, chunks)
            self._disk.rename(temporary, file_name(snapshot.id))
        except BaseException:
            _drop(self._disk, temporary)
            raise
        finally:
            file.close()
        self._disk.sync_directory()
        self._add(snapshot)
        return snapshot

    def chunks(self, snapshot: Snapshot) -> Iterator[bytes]:
        """The state's bytes, checked as they are read.  Raises SnapshotDamaged, OSError."""
        name = file_name(snapshot.id)
        with closing(self._disk.open(name)) as file:
            yield from Reader(file, name).records()

    def read(self, snapshot: SnapshotId, offset: int, bytes_max: int) -> bytes:
        """Read a chunk for a peer. Reading offset 0 verifies the whole file first.

        Raises:
            SnapshotDamaged: The file is corrupt or missing. It is dropped from `complete`.
        """
        name = file_name(snapshot)
        try:
            file = self._disk.open(name)
        except FileNotFoundError as error:
            self._forget(snapshot)
            raise SnapshotDamaged(f"the snapshot file {name} is gone") from error
        try:
            if offset == 0:
                read_file(file, name)
            return file.read_at(offset, bytes_max)
        except SnapshotDamaged:
            self._forget(snapshot)
            self._disk.rename(name, name.removesuffix(_SUFFIX) + _DAMAGED)
            raise
        finally:
            file.close()

    def open_file(self, snapshot: Snapshot) -> File:
        """Open the snapshot's file, which stays readable if it is deleted. Raises SnapshotDamaged."""
        name = file_name(snapshot.id)
        try:
            return self._disk.open(name)
        except FileNotFoundError as error:
            raise SnapshotDamaged(f"the snapshot file {name} is gone") from error

    def remove(self, keep: Iterable[SnapshotId]) -> None:
        """Remove all snapshots but these.  Raises OSError."""
        kept = list(keep)
        for snapshot in self._snapshots:
            if snapshot.id not in kept:
                self._forget(snapshot.id)
                self._disk.remove(file_name(snapshot.id))

    # -- received snapshots --

    def write_chunk(self, chunk: SnapshotChunk) -> tuple[int, Snapshot | None]:
        """Write the chunk if it is the next one. Return the next offset, and the snapshot once it is complete.

        A file that fails verification is deleted and requested again from offset 0. It is also deleted after any disk
        error, because a later successful sync does not cover data that a failed one dropped. Raises OSError.
        """
        try:
            return self._write_chunk(chunk)
        except OSError:
            self._discard_incoming()
            raise

    def _write_chunk(self, chunk: SnapshotChunk) -> tuple[int, Snapshot | None]:
        incoming = self._incoming
        if incoming is None or incoming.snapshot != chunk.snapshot:
            incoming = self._receive(chunk.snapshot)
        if chunk.data and chunk.offset == incoming.offset:
            incoming.file.write_at(chunk.offset, chunk.data)
            incoming.offset += len(chunk.data)
            incoming.unsynced += len(chunk.data)
            if incoming.unsynced >= SYNC_EVERY_BYTES:
                incoming.file.sync()
                incoming.unsynced = 0
        if incoming.offset < chunk.snapshot.size_bytes:
            return incoming.offset, None
        complete = self._finish_incoming(incoming)
        return (incoming.offset if complete else 0), complete

    def _receive(self, snapshot: SnapshotId) -> _Incoming:
        """Resume or start receiving `snapshot`, and delete the partial files of other snapshots."""
        self.close()
        name = file_name(snapshot, _PART)
        for other in self._disk.names():
            if other.endswith(_PART) and other != name:
                self._disk.remove(other)
        incoming = self._incoming = _Incoming(snapshot, self._disk.open(name, create=True))
        incoming.offset = min(_intact_bytes(incoming.file, name), snapshot.size_bytes)
        self.resumed += incoming.offset > 0
        return incoming

    def _finish_incoming(self, incoming: _Incoming) -> Snapshot | None:
        name = file_name(incoming.snapshot, _PART)
        try:
            snapshot = read_file(incoming.file, name)
        except SnapshotDamaged:
            snapshot = None
        if snapshot is None or snapshot.id != incoming.snapshot:
            self._discard_incoming()
            return None
        incoming.file.sync()
        self._disk.rename(name, file_name(snapshot.id))
        self.close()
        self._disk.sync_directory()
        self._add(snapshot)
        return snapshot

    def _discard_incoming(self) -> None:
        if self._incoming is not None:
            name = file_name(self._incoming.snapshot, _PART)
            self.close()
            _drop(self._disk, name)

    def _add(self, snapshot: Snapshot) -> None:
        with self._lock:
            complete = [snapshot, *[other for other in self._snapshots if other.id != snapshot.id]]
            self._snapshots = tuple(sorted(complete, key=lambda stored: (stored.index, stored.checksum), reverse=True))

    def _forget(self, snapshot: SnapshotId) -> None:
        with self._lock:
            self._snapshots = tuple(stored for stored in self._snapshots if stored.id != snapshot)

    def close(self) -> None:
        """Close the partial file being received, if any."""
        if self._incoming is not None:
            self._incoming.file.close()
            self._incoming = None


def _verify(disk: Disk, name: str) -> Snapshot | None:
    """Return the snapshot in the named file, or None if it is corrupt."""
    file = disk.open(name)
    try:
        snapshot = read_file(file, name)
    except SnapshotDamaged:
        return None
    finally:
        file.close()
    return snapshot if file_name(snapshot.id) == name else None


def _drop(disk: Disk, name: str) -> None:
    """Remove a partial file. Errors are ignored so that the original error is reported."""
    with suppress(OSError):
        disk.remove(name)
