from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from chaos.disk import FaultyDisk
from chaos.sim.swarm import oracle
from chaos.sim.swarm.clients import Clients
from chaos.sim.swarm.errands import BackupRequest
from chaos.sim.swarm.followers import OpenStream
from chaos.sim.swarm.load import Call
from chaos.sim.swarm.profile import stream
from chaos.sim.swarm.result import Failure
from raft.errors import SkerryError
from scheduler.restoring import read_backup

BACKUP_ATTEMPTS_MAX: Final = 4
BACKUP_TIMEOUT_S: Final = 4.0
BACKUP_RETRY_S: Final = 0.5

Acknowledged = Mapping[str, tuple[str, str, int]]
"""(job, call kind, log index) by request id."""


class Backup(Struct, frozen=True):
    """A backup, and the writes that were acknowledged before it was requested."""

    data: bytes
    acknowledged: Acknowledged


class BackupWorkload:
    """Take one backup while faults are active.

    Attributes:
        saved: The backup, or None if no replica provided one.
    """

    def __init__(
        self, backup: BackupRequest | None, clients: Clients, replicas: tuple[str, ...], open_stream: OpenStream
    ) -> None:
        self._backup = backup
        self._clients = clients
        self._replicas = replicas
        self._open_stream = open_stream
        self.saved: Backup | None = None

    async def run(self) -> None:
        """Request the backup at its planned time, retrying on other replicas."""
        if self._backup is None:
            return
        await asyncio.sleep(self._backup.at_ms / 1000)
        first = self._replicas.index(self._backup.replica)
        for attempt in range(BACKUP_ATTEMPTS_MAX):
            acknowledged = dict(self._clients.acknowledged)
            try:
                async with asyncio.timeout(BACKUP_TIMEOUT_S):
                    replica = self._replicas[(first + attempt) % len(self._replicas)]
                    data = b"".join([chunk async for chunk in self._open_stream(replica, "/v1/backup")])
            except (OSError, EOFError):
                data = b""
            if data:
                self.saved = Backup(data, acknowledged)
                return
            await asyncio.sleep(BACKUP_RETRY_S)


def check_backup(saved: Backup | None, files: Mapping[str, Mapping[str, Any]], load: Iterable[Call]) -> list[Failure]:
    """Check that a backup can be restored and contains every write acknowledged before it was requested.

    Args:
        saved: The backup, if one was taken.
        files: The acknowledged job files at the end of the run.
        load: All calls. A job that was ever stopped may be missing from the backup, because of garbage collection.
    """
    if saved is None:
        return []
    file = FaultyDisk(stream(0, "backup")).open("backup", create=True)
    file.write_at(0, saved.data)
    try:
        _, state = read_backup(file, "backup")
    except SkerryError as error:
        return [Failure("backup-restorable", error.message)]
    stopped = {call.target for call in load if call.kind == "stop"}
    never_stopped = {job: each for job, each in files.items() if job not in stopped}
    problem = oracle.check_acknowledged_writes(state, saved.acknowledged, never_stopped) or oracle.check_accounting(
        state
    )
    return [Failure("backup-restorable", f"restored from a backup: {problem}")] if problem else []
