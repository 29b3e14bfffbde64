"""An operator who takes a backup while things break.

Owns: taking it, and judging that a cluster could be restored from it.
Must not know: when (`errands`), the file's layout, or what breaks meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from chaos.disk import ForgettingDisk
from chaos.sim.swarm import oracle
from chaos.sim.swarm.clients import Clients
from chaos.sim.swarm.errands import Saving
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
"""Request → (job, what was asked, index)."""


class Saved(Struct, frozen=True):
    """A backup, and what had been acknowledged before it was asked for."""

    data: bytes
    acknowledged: Acknowledged


class Saver:
    """Takes the backup.

    Attributes:
        saved: what came of it; None if no replica could.
    """

    def __init__(self, saving: Saving | None, clients: Clients, replicas: tuple[str, ...], reads: Reads) -> None:
        self._saving = saving
        self._clients = clients
        self._replicas = replicas
        self._reads = reads
        self.saved: Saved | None = None

    async def run(self) -> None:
        """Ask one replica after the other, a few times."""
        if self._saving is None:
            return
        await asyncio.sleep(self._saving.at_ms / 1000)
        first = self._replicas.index(self._saving.replica)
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
    """A backup is whole, and holds everything that was acknowledged before it was asked for.

    Args:
        saved: the backup, if there is one.
        files: the job files that counted at the end; see `oracle.forgotten`.
        load: all calls; a job that is there at the end may have been stopped and collected when the backup was taken.
    """
    if saved is None:
        return []
    file = ForgettingDisk(stream(0, "backup")).open("backup", create=True)
    file.write_at(0, saved.data)
    try:
        _, state = read(file, "backup")
    except SkerryError as error:
        return [Failure("backup-whole", error.message)]
    stopped = {call.target for call in load if call.kind == "stop"}
    lasting = {job: each for job, each in files.items() if job not in stopped}
    wrong = oracle.forgotten(state, saved.acknowledged, lasting) or oracle.leaked(state)
    return [Failure("backup-whole", f"restored from a backup: {wrong}")] if wrong else []
