"""The controller that aborts migrations at their deadline."""

from __future__ import annotations

import asyncio

from scheduler.controllers.leader import Controller
from scheduler.model.commands import AbortMigration
from scheduler.state.apply.migrations import can_abort

IDLE_S = 30.0
POLL_S = 0.5


class MigrationController(Controller):
    """Propose the abort of each migration that has taken too long."""

    def applied(self, index: int) -> None:
        """Wake the loop if a migration is in progress."""
        if self._state.store.migrations.active:
            self._woken.set()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            for each in self._state.store.migrations.active:
                if can_abort(each) and each.deadline_ms <= (now_ms := self._wall_ms()):
                    why = f"it timed out after {(each.deadline_ms - each.began_ms) / 1000:g} s in phase {each.phase}"
                    await self._propose(AbortMigration(each.id, why, now_ms), "a migration was not aborted")
            await (asyncio.sleep(POLL_S) if self._state.store.migrations.active else self._woken.wait(IDLE_S))
