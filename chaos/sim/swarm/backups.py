from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from chaos.disk import ForgettingDisk
from chaos.sim.swarm import oracle
from chaos.sim.swarm.clients import Clients
from chaos.sim.swarm.errands import BackupRequest
from chaos.sim.swarm.followers import Reads
from chaos.sim.swarm.load import Call
from chaos.sim.swarm.profile import stream
from chaos.sim.swarm.result import Failure
from raft.errors import SkerryError
from scheduler.restoring import read

ATTEMPTS_MAX: Final = 4
ASK_S: Final = 4.0
PAUSE_S: Final = 0.5

Acknowledged = Mapping[str, tuple[str, str, int]]
"""(job, call kind, log index) by request id."""


class Saved(Struct, frozen=True):
    """A backup, and the writes that were acknowledged before it was requested."""

    data: bytes
    acknowledged: Acknowledged


class Saver:
    """Take one backup while faults are active.

    Attributes:
        saved: The backup, or None if no replica provided one.
    """

    def __init__(self, backup: BackupRequest | None, clients: Clients, replicas: tuple[str, ...], reads: Reads) -> None:
        self._backup = backup
        self._clients = clients
        self._replicas = replicas
        self._reads = reads
        self.saved: Saved | None = None

    async def run(self) -> None:
        """Request the backup at its planned time, retrying on other replicas."""
        if self._backup is None:
            return
        await asyncio.sleep(self._backup.at_ms / 1000)
        first = self._replicas.index(self._backup.replica)
        for attempt in range(ATTEMPTS_MAX):
            acknowledged = dict(self._clients.acknowledged)
            try:
                async with asyncio.timeout(ASK_S):
                    replica = self._replicas[(first + attempt) % len(self._replicas)]
                    data = b"".join([piece async for piece in self._reads(replica, "/v1/backup")])
            except (OSError, EOFError):
                data = b""
            if data:
                self.saved = Saved(data, acknowledged)
                return
            await asyncio.sleep(PAUSE_S)


def unsound(saved: Saved | None, files: Mapping[str, Mapping[str, Any]], load: Iterable[Call]) -> list[Failure]:
    """Check that a backup can be restored and contains every write acknowledged before it was requested.

    Args:
        saved: The backup, if one was taken.
        files: The acknowledged job files at the end of the run.
        load: All calls. A job that was ever stopped may be missing from the backup, because of garbage collection.
    """
    if saved is None:
        return []
    file = ForgettingDisk(stream(0, "backup")).open("backup", create=True)
    file.write_at(0, saved.data)
    try:
        _, state = read(file, "backup")
    except SkerryError as error:
        return [Failure("backup-restorable", error.message)]
    stopped = {call.target for call in load if call.kind == "stop"}
    lasting = {job: each for job, each in files.items() if job not in stopped}
    wrong = oracle.forgotten(state, saved.acknowledged, lasting) or oracle.leaked(state)
    return [Failure("backup-restorable", f"restored from a backup: {wrong}")] if wrong else []
