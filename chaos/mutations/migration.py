"""Mutations of migrations."""

from __future__ import annotations

from agents.migration.migrator import Migrator, _Part
from scheduler.model.migration import Migration
from scheduler.state.apply.live_drain import LiveDrainPolicy
from scheduler.state.moves import Batch

_send, _receive = Migrator._send, Migrator._receive


async def resume_after_sending(self: Migrator, part: _Part) -> None:
    """`source-resumes-without-abort`: resume the source when its connection ends, unless the commit came first."""
    await _send(self, part)
    await self._client.migrate(*part.key, "resume")


async def resume_after_receiving(self: Migrator, part: _Part) -> None:
    """`destination-runs-before-commit`: resume the destination as soon as it has the state."""
    await _receive(self, part)
    await self._client.migrate(*part.key, "resume")


def start_at_once(migration: Migration) -> bool:
    """`restart-overlaps-source`: start the destination without waiting for the source to exit."""
    return bool(migration.method)


def never_wait(self: LiveDrainPolicy, batch: Batch, time_ms: int) -> None:
    """`live-drain-does-not-wait`: go on with a live drain as soon as its last migration has begun."""
