"""Backup endpoint: stream a linearizable snapshot of the cluster state as one file."""

from __future__ import annotations

import asyncio

from cluster.http.server import Call
from scheduler.api.common import READ_S, Services

BACKUP_MEDIA_TYPE = "application/vnd.skerry.backup"
SNAPSHOT_TIMEOUT_S = 60.0
CHUNK_BYTES = 1 << 20
SEND_TIMEOUT_S = 30.0
"""Timeout for a client that stops reading."""


class BackupHandler:
    """Handler for `/v1/backup`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def stream(self, call: Call) -> None:
        """Stream a snapshot that includes every write acknowledged before this request."""
        index = await self._services.proposer.barrier(timeout_s=READ_S)
        snapshot, file = await self._services.snapshot(index, timeout_s=SNAPSHOT_TIMEOUT_S)
        try:
            headers = {"Cache-Control": "no-store"}
            stream = await call.request.begin(media=BACKUP_MEDIA_TYPE, headers=headers, length=snapshot.size_bytes)
            for offset in range(0, snapshot.size_bytes, CHUNK_BYTES):
                data = await asyncio.to_thread(file.read_at, offset, CHUNK_BYTES)
                async with asyncio.timeout(SEND_TIMEOUT_S):
                    await stream.write(data)
            await asyncio.wait_for(stream.end(), SEND_TIMEOUT_S)
        except (ConnectionError, TimeoutError, OSError):
            call.request.abort()  # the client sees a truncated response
        finally:
            file.close()
