"""Trace endpoints: list and download the files in this replica's trace directory.

In a container cluster the directory also holds the files of the agents and the proxy. Files only grow and are served up
to their last complete line, so a client can resume with ``?offset=``.
"""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct

from cluster.http.server import Call
from cluster.net.interfaces import Request
from raft.errors import Overloaded
from scheduler.errors import TraceNotFound
from scheduler.model.responses.status import TraceFile, TraceFileList

FILES_MAX = 10_000
STREAMS_MAX = 8
CHUNK_BYTES = 256 << 10
LINE_BYTES_MAX = 1 << 20
SEND_TIMEOUT_S = 10.0
"""Timeout for a client that stops reading."""
FILE_NAME = re.compile(r"[a-z][a-z0-9-]{0,63}-[0-9a-z]{1,32}(\.[0-9]{1,6})?\.jsonl")
TRACE_MEDIA_TYPE = "application/x-ndjson"


class TraceQuery(Struct, frozen=True):
    """Query parameters for downloading a trace file."""

    offset: Annotated[int, Meta(ge=0, le=1 << 50)] = 0
    """Number of bytes that the client already has."""


class TraceHandlers:
    """Handlers for `/v1/trace`. `directory` is None if this replica writes no trace."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._open_streams = 0

    async def ls(self, call: Call) -> TraceFileList:
        """List the trace files with their sizes."""
        return TraceFileList(files=await asyncio.to_thread(self._list))

    async def stream(self, call: Call) -> None:
        """Stream one file from ``?offset=`` to its last complete line."""
        name, query = call.path["file"], call.query
        if self._open_streams >= STREAMS_MAX:
            raise Overloaded(f"{STREAMS_MAX} trace files are already being read", hint="retry, or try another replica")
        self._open_streams += 1
        try:
            descriptor = await asyncio.to_thread(self._open_file, name)
            try:
                await self._send(call.request, descriptor, query.offset)
            finally:
                os.close(descriptor)
        finally:
            self._open_streams -= 1

    async def _send(self, request: Request, descriptor: int, offset: int) -> None:
        end = await asyncio.to_thread(complete_lines_end, descriptor)
        try:
            stream = await request.begin(
                media=TRACE_MEDIA_TYPE, headers={"Cache-Control": "no-store"}, length=max(0, end - offset)
            )
            while offset < end:
                data = await asyncio.to_thread(os.pread, descriptor, min(CHUNK_BYTES, end - offset), offset)
                if not data:
                    raise ConnectionError("the file was truncated while being read")
                async with asyncio.timeout(SEND_TIMEOUT_S):
                    await stream.write(data)
                offset += len(data)
            await asyncio.wait_for(stream.end(), SEND_TIMEOUT_S)
        except (ConnectionError, TimeoutError):
            request.abort()  # the client sees a truncated response

    def _list(self) -> list[TraceFile]:
        if self._directory is None or not self._directory.is_dir():
            return []
        with os.scandir(self._directory) as entries:
            files = [
                TraceFile(name=entry.name, bytes=entry.stat(follow_symlinks=False).st_size)
                for entry in entries
                if FILE_NAME.fullmatch(entry.name) and entry.is_file(follow_symlinks=False)
            ]
        return sorted(files, key=lambda file: file.name)[:FILES_MAX]

    def _open_file(self, name: str) -> int:
        if self._directory is None or not FILE_NAME.fullmatch(name):
            raise _not_found(name)
        try:
            return os.open(self._directory / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError:
            raise _not_found(name) from None


def complete_lines_end(descriptor: int) -> int:
    """Return the offset after the file's last complete line, or 0 if its last MiB has no newline."""
    size = os.fstat(descriptor).st_size
    position = size
    while position > 0 and size - position < LINE_BYTES_MAX:
        start = max(0, position - CHUNK_BYTES)
        newline = os.pread(descriptor, position - start, start).rfind(b"\n")
        if newline >= 0:
            return start + newline + 1
        position = start
    return 0


def _not_found(name: str) -> TraceNotFound:
    return TraceNotFound(f"there is no trace file {name[:80]!r} here", hint="GET /v1/trace lists them")
