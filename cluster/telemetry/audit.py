"""A replica's audit log: JSON lines in rotated files.

Refusals have their own files and a rate limit, so that callers without a token cannot displace the record of changes.
Lines are written by a thread shortly after the request, so a slow disk never delays Raft. Lines that cannot be written
are counted, and the count is written later.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.auth import AuditRecord
from cluster.runtime.clock import Wakeup
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.serialization.stored import StoredFormat

FILES: Final = 8
"""Files per kind of record, including the current one."""
PENDING_MAX: Final = 50_000
FLUSH_INTERVAL_S: Final = 0.5
"""The pause after each write, since a write costs the event loop far more than a record. A crash loses this much."""
WINDOW_MS: Final = 10_000
REFUSALS_PER_WINDOW: Final = 20
"""Per token. All callers without a valid token share one allowance."""
RECORDS_MAX: Final = 1_000
_KINDS: Final = {False: "requests", True: "refusals"}

_FORMAT: Final = StoredFormat(AuditRecord, 1)
"""Each line has its own number, because a file is appended to across upgrades."""


class AuditQuery(Struct, frozen=True):
    """Selects audit records."""

    since_ms: Annotated[int, Meta(ge=0, le=1 << 47)] = 0
    until_ms: Annotated[int, Meta(ge=0, le=1 << 47)] = 1 << 47
    caller: Annotated[str, Meta(max_length=64)] = ""
    """A token's name or ID."""
    refused: bool = False
    """Only refusals."""
    limit: Annotated[int, Meta(ge=1, le=RECORDS_MAX)] = 100
    """How many of the newest matching records to return."""

    def matches(self, record: AuditRecord) -> bool:
        """Return whether a record has the wanted time and caller."""
        return self.since_ms <= record.time_ms <= self.until_ms and self.caller in ("", record.caller, record.token)


class AuditLog:
    """Writes and reads the audit files in `directory`.

    Args:
        bytes_max: The size of all files together. 0 turns the log off.
        wall_ms: Returns Unix time in milliseconds.
    """

    def __init__(self, directory: Path, replica: str, bytes_max: int, wall_ms: Callable[[], int]) -> None:
        self.alert = ""
        """Why the last write failed, or ""."""
        self._directory = directory
        self._replica = replica
        self._file_bytes_max = bytes_max // (FILES * len(_KINDS))
        self._wall_ms = wall_ms
        self._pending: list[AuditRecord] = []
        self._lost = 0
        self._window_ms = 0
        self._refusals = Counter[tuple[str, str]]()
        """The refusals in the current window, by (caller, token ID)."""
        self._wakeup = Wakeup()
        self._writing = asyncio.Lock()
        self._reading = asyncio.Lock()

    def add(self, record: AuditRecord) -> None:
        """Queue a record without blocking, and set its time and replica."""
        if not self._file_bytes_max:
            return
        if record.refused:
            self._end_window_if_due()
            self._refusals[record.caller, record.token] += 1
            if self._refusals[record.caller, record.token] > REFUSALS_PER_WINDOW:
                return
        self._queue(record)

    async def run(self) -> None:
        """Write queued records until cancelled. Call `close` afterwards."""
        while True:
            await self._wakeup.wait(WINDOW_MS / 1000)
            self._end_window_if_due()
            await asyncio.shield(self._flush())
            await asyncio.sleep(FLUSH_INTERVAL_S)

    async def close(self) -> None:
        """Write everything that is still queued or counted."""
        self._queue_counts()
        await self._flush()

    async def read(self, query: AuditQuery) -> list[AuditRecord]:
        """Return the newest matching records, oldest first. Raises OSError or FormatTooNew."""
        if not self._file_bytes_max:
            return []
        self._queue_counts()
        await self._flush()
        async with self._reading:
            return await asyncio.to_thread(self._search, query)

    def _queue(self, record: AuditRecord) -> None:
        if len(self._pending) >= PENDING_MAX:
            self._lost += record.count
            return
        record.time_ms, record.replica = self._wall_ms(), self._replica
        self._pending.append(record)
        self._wakeup.set()

    def _end_window_if_due(self) -> None:
        if not 0 <= (now_ms := self._wall_ms()) - self._window_ms < WINDOW_MS:
            self._queue_counts()
            self._refusals.clear()
            self._window_ms = now_ms

    def _queue_counts(self) -> None:
        """Queue one record for each caller's refusals beyond the rate limit."""
        summary = AuditRecord(action="further refusals", result="rate-limited", refused=True)
        for (caller, token), count in self._refusals.items():
            if count > REFUSALS_PER_WINDOW:
                self._queue(replace(summary, caller=caller, token=token, count=count - REFUSALS_PER_WINDOW))
                self._refusals[caller, token] = REFUSALS_PER_WINDOW

    async def _flush(self) -> None:
        async with self._writing:
            records, self._pending = self._pending, []
            if self._lost:
                lost, self._lost = AuditRecord(action="records not written", result="lost", count=self._lost), 0
                records.append(replace(lost, time_ms=self._wall_ms(), replica=self._replica))
            alert = ""
            for refused, kind in _KINDS.items():
                if batch := [record for record in records if record.refused is refused]:
                    try:
                        await asyncio.to_thread(self._append, kind, b"".join(map(_FORMAT.encode, batch)))
                    except OSError as error:
                        self._lost += sum(record.count for record in batch)
                        alert = f"replica {self._replica} cannot write its audit log: {error.strerror}"
            self.alert = alert

    def _paths(self, kind: str) -> list[Path]:
        """Return the files of one kind, newest first."""
        return [self._directory / (f"{kind}.{age}.jsonl" if age else f"{kind}.jsonl") for age in range(FILES)]

    def _append(self, kind: str, lines: bytes) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        paths = self._paths(kind)
        with open(paths[0], "a+b") as file:
            size = file.tell()
            if size and os.pread(file.fileno(), 1, size - 1) != b"\n":  # a crash or a full disk cut the last line
                lines = b"\n" + lines
            file.write(lines)
        if size + len(lines) >= self._file_bytes_max:
            for age in reversed(range(FILES - 1)):
                with contextlib.suppress(FileNotFoundError):
                    paths[age].replace(paths[age + 1])

    def _search(self, query: AuditQuery) -> list[AuditRecord]:
        found: list[AuditRecord] = []
        for refused, kind in _KINDS.items():
            if refused or not query.refused:
                found += islice(filter(query.matches, self._newest_first(kind)), query.limit)
        found.reverse()  # keeps the order within a millisecond
        return sorted(found, key=lambda record: record.time_ms)[-query.limit :]

    def _newest_first(self, kind: str) -> Iterator[AuditRecord]:
        seen = set()
        for path in self._paths(kind):
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                if (inode := os.fstat(file.fileno()).st_ino) in seen:  # it was rotated during the search
                    continue
                seen.add(inode)
                for line in reversed(file.readlines()):
                    with contextlib.suppress(*DECODE_ERRORS):
                        yield _FORMAT.decode(line, path.name)
