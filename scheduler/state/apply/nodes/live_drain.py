"""Apply SetNodeState with its live drain: migrate what can keep its memory, and only then drain the node.

::

    drain --live ─> cordoned, one move queued for each attempt ─> migrations, one at a time ─> draining

The node is only cordoned meanwhile, because a drain would stop the allocations that still wait for their turn. For the
same reason, it stays cordoned if an allocation that could keep its memory was not moved. Any other request to change
the node's state cancels the waiting moves. A migration in progress then continues.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.model.commands import SetNodeState
from scheduler.model.migration import LIVE_DRAIN, BatchState, Move, Phase
from scheduler.model.types import AllocationState, NodeState
from scheduler.state.apply.nodes import node_lifecycle
from scheduler.state.apply.placement import migrations
from scheduler.state.moves import Batch, BatchStep, MovePolicy, Obstacle, Reaction
from scheduler.state.results import Change, NodeResult
from scheduler.state.store import StateStore

DRAINS_MAX: Final = 256
"""The live drains that are kept. A new one replaces the oldest that has ended."""
MOVES_MAX: Final = 4096
"""The attempts on a node that is drained live."""


def set_state(store: StateStore, index: int, command: SetNodeState) -> NodeResult:
    """Cordon, drain or uncordon a node, and begin or cancel its live drain."""
    if command.live and command.state == NodeState.DRAINING and command.node in store.nodes.slot_of:
        return _begin(store, index, command)
    result = node_lifecycle.set_state(store, index, command)
    batch = store.moves.get(LIVE_DRAIN, command.node)
    if batch is None or not result.ok:
        return result
    if batch.state is BatchState.RUNNING:
        store.moves.discard(LIVE_DRAIN, command.node)
        return replace(result, outcome=command.state, changes=(_event("cancelled", index, batch), *result.changes))
    if result.outcome != "unchanged":
        store.moves.discard(LIVE_DRAIN, command.node)
    return result


def _begin(store: StateStore, index: int, command: SetNodeState) -> NodeResult:
    """Cordon a node and queue its moves. A live drain that is running already just continues."""
    node, cordon = command.node, SetNodeState(command.node, NodeState.CORDONED.value, command.time_ms)
    before = store.moves.get(LIVE_DRAIN, node)
    if before is not None and before.state is BatchState.RUNNING:
        return node_lifecycle.set_state(store, index, cordon)
    attempts = store.attempts
    rows = [row for row in store.nodes.rows[store.nodes.slot_of[node]] if not attempts.stop_index[row]]
    if len(rows) > MOVES_MAX:
        message = f"{node} has more than {MOVES_MAX} allocations"
        return NodeResult(index=index, node=node, code="cannot-migrate", message=message, hint="drain without --live")
    if before is None and not _make_room(store):
        message = f"{DRAINS_MAX} live drains are in progress"
        return NodeResult(index=index, node=node, code="migration-busy", message=message, hint="retry later")
    rows.sort(key=lambda row: (attempts.job[row], attempts.ordinal[row], attempts.epoch[row]))
    moves = tuple(Move(store.allocation_of(row), attempts.epoch[row], node, "", f"{node} is drained") for row in rows)
    batch = Batch(id=index, requester=LIVE_DRAIN, scope=node, time_ms=command.time_ms, moves=moves, waiting=moves)
    store.moves.put(batch)
    result = node_lifecycle.set_state(store, index, cordon)
    return replace(result, outcome=cordon.state, changes=(*result.changes, _event("began", index, batch)))


def _make_room(store: StateStore) -> bool:
    """Return whether another live drain can be recorded, after forgetting an old one if necessary."""
    drains = [batch for batch in store.moves.named if batch.requester == LIVE_DRAIN]
    if len(drains) < DRAINS_MAX:
        return True
    ended = [batch for batch in drains if batch.state is not BatchState.RUNNING]
    if ended:
        store.moves.discard(LIVE_DRAIN, min(ended, key=lambda batch: batch.id).scope)
    return bool(ended)


class LiveDrainPolicy(MovePolicy):
    """Move one allocation at a time, and stop at the first that could keep its memory but was not moved."""

    live_only = True
    awaits_migrations = True

    def __init__(self, store: StateStore) -> None:
        self._store = store

    def check_batch(self, batch: Batch, time_ms: int) -> Obstacle | None:
        """Wait for every migration from or to the node, whoever began it. Then judge the drain's last migration."""
        table = self._store.migrations
        if any(batch.scope in (migration.source, migration.destination) for migration in table.active):
            return Obstacle(Reaction.WAIT, "migration-busy", f"{batch.scope} takes part in a migration")
        if not batch.outcomes or not batch.outcomes[-1].migration:
            return None
        last = batch.outcomes[-1]
        ended = next((migration for migration in table.all() if migration.id == last.migration), None)
        if ended is None:
            return Obstacle(Reaction.FAIL, "migration-failed", f"the result of migrating {last.allocation} is unknown")
        if ended.phase is Phase.FAILED and not ended.note:  # with a note, it could never have kept its memory
            return Obstacle(Reaction.FAIL, "migration-failed", f"{last.allocation} was not migrated: {ended.error}")
        return None

    def check_move(self, batch: Batch, move: Move, time_ms: int) -> Obstacle | None:
        """Leave an allocation that cannot be migrated at all to the drain."""
        store = self._store
        row = store.find(move.allocation, move.epoch)
        if not store.is_live(row) or store.attempts.stop_index[row]:
            return Obstacle(Reaction.SKIP, "cannot-migrate", f"{move.allocation} no longer runs on {move.source}")
        # A failing readiness probe or a lost node prevents a migration only for now, but the drain would stop the
        # workload for good.
        state = store.attempts.state(row)
        is_in_backoff = store.attempts.awaits_restart(row)
        has_memory = state is AllocationState.UNKNOWN or (state is AllocationState.RUNNING and not is_in_backoff)
        if has_memory and not store.attempts.is_ready(row) and migrations.may_keep_memory(store, row):
            if state is AllocationState.UNKNOWN and not store.attempts.lost_index[row]:
                return Obstacle(Reaction.WAIT, "migration-busy", f"{move.source} has not reported since its return")
            why = f"{move.allocation} was not migrated: it is not ready, or {move.source} is lost"
            return Obstacle(Reaction.FAIL, "migration-failed", why)
        rejection = migrations.check_source(store, move.allocation, move.epoch)
        if rejection is None:
            return None
        code, why = rejection
        return Obstacle(Reaction.FAIL if code == "migration-busy" else Reaction.SKIP, code, why)

    def stepped(self, index: int, batch: Batch, step: BatchStep) -> list[Change]:
        """Drain the node once all moves are done."""
        if batch.state is BatchState.RUNNING:
            return []
        changes = [_event(batch.state.value, index, batch)]
        if batch.state is BatchState.DONE:
            drain = SetNodeState(batch.scope, NodeState.DRAINING.value, self._store.command_time_ms)
            changes += node_lifecycle.set_state(self._store, index, drain).changes
        return changes


def _event(do: str, index: int, batch: Batch) -> Change:
    return "live-drain", {"do": do, "index": index, "node": batch.scope, "why": batch.error}
