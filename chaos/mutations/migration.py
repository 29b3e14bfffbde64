"""Mutations of migrations."""

from __future__ import annotations

from msgspec.structs import replace

from agents.migration.migrator import Migrator, _Part
from scheduler.model.migration import Migration, Phase
from scheduler.state.apply.nodes.live_drain import LiveDrainPolicy
from scheduler.state.apply.placement.migrations import _abort, _commit, _stop
from scheduler.state.moves import Batch
from scheduler.state.store import StateStore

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


def succeed_at_commit(store: StateStore, migration: Migration, index: int) -> Migration:
    """`migration-succeeds-at-commit`: report success without waiting for the destination to run."""
    return replace(_commit(store, migration, index), phase=Phase.SUCCEEDED)


def abort_and_stop_source(store: StateStore, migration: Migration, why: str, index: int) -> Migration:
    """`abort-stops-source`: stop both attempts of a migration that is aborted."""
    _stop(store, migration, migration.source_epoch, why, index)
    return _abort(store, migration, why, index)


def never_wait(self: LiveDrainPolicy, batch: Batch, time_ms: int) -> None:
    """`live-drain-does-not-wait`: go on with a live drain as soon as its last migration has begun."""
