"""Mutations of migrations."""

from __future__ import annotations

from msgspec.structs import replace

from agents.migration.migrator import Migrator, _Part
from chaos.simulation.mutations.registry import mutation
from scheduler.model.migration import Migration, Phase
from scheduler.state.apply.nodes.live_drain import LiveDrainPolicy
from scheduler.state.apply.placement.migrations import _abort, _commit, _stop
from scheduler.state.moves import Batch
from scheduler.state.store import StateStore

_send, _receive = Migrator._send, Migrator._receive


@mutation(
    "source-resumes-without-abort",
    replaces="agents.migration.migrator:Migrator._send",
    role="agent",
    checker="resumed-by-decision",
    lesson="a source that has sent its state cannot know whether the destination already runs",
)
async def resume_after_sending(self: Migrator, part: _Part) -> None:
    """Resume the source when its connection ends, unless the commit came first."""
    await _send(self, part)
    await self._client.migrate(*part.key, "resume")


@mutation(
    "destination-runs-before-commit",
    replaces="agents.migration.migrator:Migrator._receive",
    role="agent",
    checker="resumed-by-decision",
    lesson="until the migration is committed, an abort can still resume the source",
)
async def resume_after_receiving(self: Migrator, part: _Part) -> None:
    """Resume the destination as soon as it has the state."""
    await _receive(self, part)
    await self._client.migrate(*part.key, "resume")


@mutation(
    "restart-overlaps-source",
    replaces="agents.migration.migrator:may_start",
    role="agent",
    checker="at-most-one-process",
    lesson="only a job with on_disconnect: replace may have two copies during a migration",
)
def start_at_once(migration: Migration) -> bool:
    """Start the destination without waiting for the source to exit."""
    return bool(migration.method)


@mutation(
    "migration-succeeds-at-commit",
    replaces="scheduler.state.apply.placement.migrations:_commit",
    checker="migration-outcome",
    lesson="the commit only allows the destination to run, and it may still fail to",
)
def succeed_at_commit(store: StateStore, migration: Migration, index: int) -> Migration:
    """Report success without waiting for the destination to run."""
    return replace(_commit(store, migration, index), phase=Phase.SUCCEEDED)


@mutation(
    "abort-stops-source",
    replaces="scheduler.state.apply.placement.migrations:_abort",
    checker="no-unrequested-stop",
    lesson="a migration that fails must leave the workload running where it was",
)
def abort_and_stop_source(store: StateStore, migration: Migration, why: str, index: int) -> Migration:
    """Stop both attempts of a migration that is aborted."""
    _stop(store, migration, migration.source_epoch, why, index)
    return _abort(store, migration, why, index)


@mutation(
    "live-drain-does-not-wait",
    replaces="scheduler.state.apply.nodes.live_drain:LiveDrainPolicy.check_batch",
    checker="live-drain-keeps-memory",
    lesson="a drain stops allocations, so it may begin only after those that can keep their memory have moved",
)
def never_wait(self: LiveDrainPolicy, batch: Batch, time_ms: int) -> None:
    """Go on with a live drain as soon as its last migration has begun."""
