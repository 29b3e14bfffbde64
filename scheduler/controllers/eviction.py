"""The controller that evicts allocations whose toleration of a NoExecute taint has expired."""

from __future__ import annotations

import asyncio
from math import inf

from scheduler.controllers.leader import Controller
from scheduler.state.apply.labels_taints import eviction_due

IDLE_S = 30.0
"""Maximum sleep, in case the wall clock was changed."""
PAUSE_S = 0.2
"""Minimum time between two passes."""
NODES_PER_BATCH = 64
"""Nodes checked before yielding to the event loop."""


class EvictionController(Controller):
    """Propose evictions when ``tolerationSeconds`` runs out."""

    def applied(self, index: int) -> None:
        """Wake the loop if there are both tainted nodes and jobs with time-limited tolerations."""
        if self._state.store.jobs.with_timed_tolerations and self._state.store.nodes.evicting:
            self._woken.set()

    async def run(self) -> None:
        """Evict while this replica leads, until cancelled."""
        store = self._state.store
        while True:
            slots, soonest_ms = list(store.nodes.evicting) if store.jobs.with_timed_tolerations else [], inf
            for first in range(0, len(slots), NODES_PER_BATCH):
                command, next_ms = eviction_due(store, self._wall_ms(), slots[first : first + NODES_PER_BATCH])
                if command is not None:
                    await self._propose(command, "an eviction was not committed")
                soonest_ms = min(soonest_ms, next_ms)
                await asyncio.sleep(0)
            await asyncio.sleep(PAUSE_S)
            await self._woken.wait(min(IDLE_S, max(0.0, (soonest_ms - self._wall_ms()) / 1000)))
