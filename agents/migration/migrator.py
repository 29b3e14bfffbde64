"""Carry out this node's part in each migration, according to its committed phase.

Nothing is stored. An agent that restarts has lost its key, so it reports a failure if the transfer was under way. In
the later phases it simply resumes the workload again. A workload is resumed only on a committed decision: the source
in phase ABORTING, and the destination in phase COMMITTED.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from agents.migration import transfer
from agents.sandboxer import events
from agents.sandboxer.drivers.migration import RECEIVE, RESUME, SEND
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import SandboxClient, SandboxerGone, SandboxerRefused
from cluster.errors import SkerryError
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.migration import RESTART, WHY_CHARS_MAX, Migration, MigrationReport, Phase, Step

log = structlog.get_logger(__name__)

RETRY_S: Final = 0.05
RESUME_TIMEOUT_S: Final = 300.0
STATE_FACTOR_MAX: Final = 16
"""The most that is accepted, as a multiple of the workload's memory. Pre-copy sends changed pages again."""
_RESTARTED: Final = "its agent restarted during the transfer"


@dataclass(slots=True)
class _Part:
    """This node's part in one migration."""

    assignment: Assignment
    migration: Migration
    endpoint: transfer.Endpoint | None = None
    stage: _Stage | None = None
    task: asyncio.Task[None] | None = None
    paused_s: float | None = None
    progress: str = ""

    @property
    def key(self) -> Key:
        return self.assignment.allocation, self.assignment.epoch


_Stage = Callable[[_Part], Awaitable[None]]


def may_resume(migration: Migration, epoch: int) -> bool:
    """Return whether the cluster has decided that this attempt of a live migration is the one to run."""
    return migration.phase is (Phase.COMMITTED if epoch == migration.id else Phase.ABORTING)


def may_start(migration: Migration) -> bool:
    """Return whether the destination may start its processes. Those of a live migration start paused."""
    return migration.is_live or migration.method == RESTART or migration.phase is Phase.COMMITTED


class Migrator:
    """The migrations of one sandboxer connection.

    Args:
        client: The sandboxer.
        assigned: Returns the node's current assignments.
        report: Queues a report for the cluster.
        new_endpoint: Creates this side's key for one migration.
        memory_bytes: The node's memory, which limits the state of a workload without a limit of its own.
    """

    def __init__(
        self,
        client: SandboxClient,
        assigned: Callable[[], Mapping[Key, Assignment]],
        report: Callable[[MigrationReport], None],
        new_endpoint: Callable[[], transfer.Endpoint],
        memory_bytes: int,
    ) -> None:
        self._client = client
        self._assigned = assigned
        self._report = report
        self._new_endpoint = new_endpoint
        self._memory_bytes = memory_bytes
        self._parts: dict[int, _Part] = {}
        self._methods: dict[Key, str] = {}
        """The migration method, or "", of each running attempt."""
        self._changed = asyncio.Event()

    def progress(self) -> list[tuple[Key, str]]:
        """Return how far the transfers from this node are."""
        return [(part.key, part.progress) for part in self._parts.values() if part.progress]

    def live(self) -> list[Key]:
        """Return the attempts that take part in a live migration."""
        return [part.key for part in self._parts.values() if part.migration.is_live]

    def observe(self, record: WorkloadRecord) -> None:
        """Call this for each adopted record, and then for each event."""
        if record.state == events.RUNNING:
            self._methods[record.allocation, record.epoch] = record.migration_method
        else:
            self._methods.pop((record.allocation, record.epoch), None)
        self._wake()

    def follow(self, tasks: asyncio.TaskGroup) -> None:
        """Begin, change or end this node's steps, as `tasks`. Call this whenever the assignments have changed."""
        current = {
            assignment.migration.id: (assignment, assignment.migration)
            for assignment in self._assigned().values()
            if assignment.migration
        }
        for number in [number for number in self._parts if number not in current]:
            self._enter(self._parts.pop(number), None, tasks)
        for number, (assignment, migration) in current.items():
            part = self._parts.setdefault(number, _Part(assignment, migration))
            part.migration = migration
            if (stage := self._stage(migration, assignment.epoch)) != part.stage:
                self._enter(part, stage, tasks)
        self._wake()

    async def admit(self, assignment: Assignment, prepare: Callable[[], Awaitable[object]]) -> bool:
        """Wait until an attempt may start, and return whether it is to receive the state of a live migration.

        A destination that must wait for the source to exit first calls `prepare`, and reports that it has.
        """
        key, migration = (assignment.allocation, assignment.epoch), assignment.migration
        is_prepared = False
        while migration is not None and migration.id == assignment.epoch:
            if may_start(migration):
                return migration.is_live
            if migration.method and not is_prepared:
                await prepare()
                is_prepared = True
                self._report(MigrationReport(migration.id, Step.PREPARED))
            elif (now := self._assigned().get(key)) is None or now.migration == migration:
                await self._changed.wait()
            else:
                migration = now.migration
        return False

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()

    def _stage(self, migration: Migration, epoch: int) -> _Stage | None:
        if migration.phase is Phase.RESERVED:
            return None if epoch == migration.id else self._offer
        if not migration.is_live:
            return None
        if may_resume(migration, epoch):
            return self._resume
        if epoch == migration.id:
            return self._receive
        return self._send if migration.phase is Phase.TRANSFERRING else None

    def _enter(self, part: _Part, stage: _Stage | None, tasks: asyncio.TaskGroup) -> None:
        if part.task is not None:
            part.task.cancel()
        part.stage, part.progress = stage, ""
        part.task = None if stage is None else tasks.create_task(self._run(part, stage))

    async def _run(self, part: _Part, stage: _Stage) -> None:
        try:
            await stage(part)
        except* SandboxerGone:
            pass  # the next connection starts over
        except* (SkerryError, OSError) as group:
            error: BaseException = group
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            why = "the other side did not respond in time" if isinstance(error, TimeoutError) else str(error)
            why = error.message if isinstance(error, SkerryError) else why
            why = f"the connection failed: {why}" if isinstance(error, ConnectionError) else why
            log.warning("migration step failed", allocation=part.key[0], migration=part.migration.id, why=why)
            step = Step.NOT_RESUMED if stage == self._resume else Step.FAILED
            self._report(MigrationReport(part.migration.id, step, why=why[:WHY_CHARS_MAX]))

    async def _method(self, part: _Part) -> str:
        while part.key not in self._methods:
            await self._changed.wait()
        return self._methods[part.key]

    async def _offer(self, part: _Part) -> None:
        method = await self._method(part)
        part.endpoint = self._new_endpoint() if method else None
        certificate = part.endpoint.certificate if part.endpoint else b""
        self._report(MigrationReport(part.migration.id, Step.OFFERED, method, certificate))

    async def _send(self, part: _Part) -> None:
        migration, endpoint = part.migration, part.endpoint
        if endpoint is None or endpoint.certificate != migration.source_certificate:
            raise transfer.TransferFailed(_RESTARTED)

        def progress(size_bytes: int) -> None:
            part.progress = f"sent {size_bytes / (1 << 20):.1f} MiB"

        address = f"{migration.address}:{migration.port}"
        async with transfer.connect(endpoint, migration.destination_certificate, address) as channel:
            with contextlib.closing(endpoint.stream()) as stream:
                await transfer.send(channel, stream, partial(self._client.migrate, *part.key, SEND), progress)
            with contextlib.suppress(ConnectionError):  # hanging up could discard what is still buffered
                await channel.receive()

    async def _receive(self, part: _Part) -> None:
        migration = part.migration
        if migration.phase is not Phase.PREPARING:
            raise transfer.TransferFailed(_RESTARTED)
        if await self._method(part) != migration.method:
            raise transfer.TransferFailed("it would run with another driver there")
        endpoint, load = self._new_endpoint(), partial(self._client.migrate, *part.key, RECEIVE)
        bytes_max = STATE_FACTOR_MAX * (part.assignment.workload.limits.memory_bytes or self._memory_bytes)
        async with transfer.listen(endpoint, migration.source_certificate, migration.address) as (port, accept):
            self._report(MigrationReport(migration.id, Step.PREPARED, certificate=endpoint.certificate, port=port))
            channel = await accept()
            with contextlib.closing(endpoint.stream()) as stream:
                size_bytes, part.paused_s = await transfer.receive(channel, stream, load, bytes_max)
            self._report(MigrationReport(migration.id, Step.RECEIVED, size_bytes=size_bytes))

    async def _resume(self, part: _Part) -> None:
        await self._method(part)
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(RESUME_TIMEOUT_S):
            while True:
                try:
                    await self._client.migrate(*part.key, RESUME)
                    break
                except SandboxerRefused as error:
                    if not error.retry_may_help:
                        raise
                await asyncio.sleep(RETRY_S)
        downtime_ms = 0 if part.paused_s is None else max(1, round((loop.time() - part.paused_s) * 1000))
        self._report(MigrationReport(part.migration.id, Step.RESUMED, downtime_ms=downtime_ms))
