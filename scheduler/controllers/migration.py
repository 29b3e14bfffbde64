"""The controller that starts queued moves, and aborts migrations at their deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from scheduler.controllers.leader import RETRY_S, Controller
from scheduler.engine import place
from scheduler.model.commands import AbortMigration, AdvanceMoves
from scheduler.state import ClusterState, views
from scheduler.state.apply.placement.checks import ignoring_attempts
from scheduler.state.apply.placement.migrations import can_abort, nodes_unable_to_restore
from scheduler.state.apply.placement.moves import next_step

IDLE_S = 30.0
POLL_S = 0.5


class MigrationController(Controller):
    """Advance the queue of moves, and propose the abort of each migration that has taken too long.

    Args:
        absent: Returns the nodes without a session.
        is_outage: Returns whether all nodes are silent, or are still returning from that.
    """

    def __init__(self, *, absent: Callable[[], Sequence[str]], is_outage: Callable[[], bool], **shared: Any) -> None:
        super().__init__(**shared)
        self._absent = absent
        self._is_outage = is_outage

    def applied(self, index: int) -> None:
        """Wake the loop if there is a migration or a queued move."""
        if self._has_work():
            self._woken.set()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._abort_overdue()
            while not self._is_outage():  # a move from a lost node would fail its whole batch
                command = advance_due(self._state, self._wall_ms(), self._absent())
                if command is None or await self._propose(command, "a move was not committed") is None:
                    break
            await asyncio.sleep(RETRY_S)
            await self._woken.wait(POLL_S if self._has_work() else IDLE_S)

    def _has_work(self) -> bool:
        store = self._state.store
        return bool(store.migrations.active) or store.moves.has_running

    async def _abort_overdue(self) -> None:
        for migration in self._state.store.migrations.active:
            now_ms = self._wall_ms()
            timeout_ms = migration.deadline_ms - migration.began_ms
            deadline_ms = self._state.store.blind_time.deadline_ms(migration.began_ms, timeout_ms)
            if can_abort(migration) and deadline_ms <= now_ms and not self._is_blind():
                why = f"it timed out after {timeout_ms / 1000:g} s in phase {migration.phase}"
                await self._propose(AbortMigration(migration.id, why, now_ms), "a migration was not aborted")


def advance_due(state: ClusterState, now_ms: int, absent: Sequence[str] = ()) -> AdvanceMoves | None:
    """Return the command for the oldest batch that can take a step at `now_ms` (Unix milliseconds), if any."""
    for batch in state.store.moves.running():
        step = next_step(state.store, batch, now_ms)
        if step is None:
            continue
        move = step.start
        if move is not None and move.target in absent:
            continue  # its lease may have expired; soon it is back, or declared lost
        if move is None or move.target:
            return AdvanceMoves(batch.requester, batch.scope, batch.id, now_ms)
        row = state.store.find(move.allocation, move.epoch)
        target = best_target(state, row, now_ms, absent)
        if not target and absent and best_target(state, row, now_ms, ()):
            # Agents are without a session for a moment when their replica dies. Soon they are back, or declared lost.
            continue
        return AdvanceMoves(batch.requester, batch.scope, batch.id, now_ms, move.allocation, target)
    return None


def best_target(state: ClusterState, row: int, now_ms: int, absent: Sequence[str]) -> str:
    """Return the best other node for a live attempt, or "" if it fits on none.

    If the attempt fits on a node that can restore its memory, only such nodes count, even while they are `absent`.
    Apply cannot make this choice, because sessions, load scores and profiles are not replicated.
    """
    unable = nodes_unable_to_restore(state.store, row)
    if unable and _place_elsewhere(state, row, now_ms, unable):
        return _place_elsewhere(state, row, now_ms, [*absent, *unable])
    return _place_elsewhere(state, row, now_ms, absent)


def _place_elsewhere(state: ClusterState, row: int, now_ms: int, excluded: Sequence[str]) -> str:
    store, nodes = state.store, state.store.nodes
    job, source = store.job_of(row), nodes.names[store.attempts.node[row]]
    without_addresses = [nodes.names[slot] for slot in nodes.without_addresses if job.needs_address]
    with ignoring_attempts(store, [row]):
        view = state.cluster_view([*excluded, source, *without_addresses], now_ms=now_ms)
        return place(view, views.request_for(job, view.resources, store.attempts.ordinal[row])).node or ""
