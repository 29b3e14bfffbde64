"""Operator workloads that run during faults: retiring a node and taking a backup."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import cycle
from typing import Any, Final

from msgspec import Struct

from chaos.backends import paths
from chaos.backends.protocols import Api, NoResponse, NotSent
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.oracles import convergence
from chaos.simulation.fuzz.plan import BackupRequest, NodeLoss
from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.workloads.clients import Clients
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.fuzz.workloads.watch import OpenStream
from chaos.simulation.os.disk import FaultyDisk
from chaos.simulation.profile import stream
from cluster.errors import SkerryError
from scheduler.model.types import OUT_OF_SERVICE
from scheduler.server.restore import read_backup

BACKUP_ATTEMPTS_MAX: Final = 4
BACKUP_TIMEOUT_S: Final = 4.0
BACKUP_RETRY_S: Final = 0.5

Acknowledged = Mapping[str, tuple[str, str, int]]
"""(job, call kind, log index) by request id."""

NODE_LOSS_TIMEOUT_S: Final = 3.0
NODE_LOSS_RETRY_S: Final = 0.5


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
                    data = b"".join([chunk async for chunk in self._open_stream(replica, paths.BACKUP)])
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
    never_stopped = {job: file for job, file in files.items() if job not in stopped}
    problem = convergence.check_acknowledged_writes(
        state, saved.acknowledged, never_stopped
    ) or convergence.check_accounting(state)
    return [Failure("backup-restorable", f"restored from a backup: {problem}")] if problem else []


class NodeLossWorkload:
    """Power a node off permanently, then remove it or taint it as out of service."""

    def __init__(self, node_loss: NodeLoss | None, api: Api, engine: Engine) -> None:
        self._node_loss = node_loss
        self._api = api
        self._engine = engine
        self._reporting: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Power the node off at its planned time, and start reporting the loss in the background."""
        if self._node_loss is None:
            return
        await asyncio.sleep(self._node_loss.at_ms / 1000)
        await self._engine.inject(ScheduledFault.of("node-loss", step_on("power-agent", 0, 0, [self._node_loss.node])))
        self._reporting = asyncio.get_running_loop().create_task(self._report(self._node_loss))

    async def settled(self, within_s: float) -> bool:
        """Return whether the cluster accepted the report within this time."""
        if self._reporting is not None:
            await asyncio.wait([self._reporting], timeout=within_s)
        return self._reporting is None or self._reporting.done()

    async def _report(self, node_loss: NodeLoss) -> None:
        body: dict[str, Any] = {} if node_loss.removed else {"put": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}
        path = paths.join(paths.NODES, node_loss.node, "remove" if node_loss.removed else "taints")
        for replica in cycle(self._api.replicas):
            with suppress(NotSent, NoResponse):
                response = await self._api.request(replica, path, body=body, timeout_s=NODE_LOSS_TIMEOUT_S)
                if response.status in (200, 404):  # 404: an earlier attempt removed the node, but its response was lost
                    return
            await asyncio.sleep(NODE_LOSS_RETRY_S)
