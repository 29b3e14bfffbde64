from __future__ import annotations

import contextlib
import fcntl
import json
import os
import time
import zlib
from dataclasses import dataclass
from typing import Any, Final

LOCK_WAIT_S: Final = 10.0

Record = dict[str, Any]


class JournalError(Exception):
    """The journal cannot be opened."""


@dataclass(frozen=True, slots=True)
class Contents:
    """The parsed contents of a journal file."""

    records: list[Record]
    corrupt: int
    """Number of corrupt lines, not counting a torn last line."""


def encode_record(record: Record) -> bytes:
    """Encode a record as one line: its CRC-32 in hex, a space, and the JSON."""
    body = json.dumps(record, separators=(",", ":")).encode()
    return b"%08x %s\n" % (zlib.crc32(body), body)


def parse(data: bytes) -> Contents:
    """Parse the contents of a journal file."""
    records: list[Record] = []
    corrupt = 0
    lines = data.split(b"\n")
    for number, line in enumerate(lines):
        record = _decode_record(line)
        if record is not None:
            records.append(record)
        elif line and number < len(lines) - 1:
            corrupt += 1
    return Contents(records, corrupt)


def torn_bytes(tail: bytes) -> int:
    """Return the length of an incomplete last line, which must be truncated before appending."""
    return len(tail) - (tail.rfind(b"\n") + 1)


def _decode_record(line: bytes) -> Record | None:
    checksum, _, body = line.partition(b" ")
    try:
        if len(checksum) != 8 or int(checksum, 16) != zlib.crc32(body):
            return None
        record = json.loads(body)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None


def read(path: str) -> Contents:
    """Read the journal at `path`, after any previous writer has exited. A missing file is empty.

    Raises:
        JournalError: The file is unreadable, or still locked after `LOCK_WAIT_S`.
    """
    try:
        while True:
            with open(path, "r+b") as file:
                lock(file.fileno(), path)
                if os.path.samestat(os.fstat(file.fileno()), os.stat(path)):  # otherwise it was replaced meanwhile
                    return parse(file.read())
    except FileNotFoundError:
        return Contents([], 0)
    except OSError as error:
        raise JournalError(f"{path}: {error.strerror}") from error


def rewrite(path: str, records: list[Record], *, keep_corrupt: bool) -> None:
    """Replace the journal with `records`, as `replace` does. `keep_corrupt` saves the old file as ``.damaged``."""
    if keep_corrupt:
        with contextlib.suppress(FileExistsError):
            os.link(path, f"{path}.damaged")
    os.close(replace(path, records))


def replace(path: str, records: list[Record]) -> int:
    """Replace the journal with `records`, atomically and durably. On OSError, the old file remains.

    Returns:
        The new file's descriptor, locked and open for appending.
    """
    temporary = f"{path}.new"
    fd = os.open(temporary, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        lock(fd, temporary)
        write_all(fd, b"".join(encode_record(record) for record in records))
        os.fsync(fd)
        os.rename(temporary, path)
    except OSError:
        os.close(fd)
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    return fd


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def lock(fd: int, path: str) -> None:
    """Take a POSIX lock on the file, waiting up to `LOCK_WAIT_S`. Raises JournalError."""
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if time.monotonic() > deadline:
                raise JournalError(f"{path} is still being written by another process") from error
            time.sleep(0.005)
        else:
            return
