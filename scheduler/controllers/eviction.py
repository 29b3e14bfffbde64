"""The controller that evicts allocations whose toleration of a NoExecute taint has expired, and surplus copies."""

from __future__ import annotations

import asyncio
from math import inf

from scheduler.controllers.leader import Controller
from scheduler.model.commands import Evict
from scheduler.state.apply.nodes.attributes import eviction_due
from scheduler.state.apply.placement import surplus

IDLE_S = 30.0
"""Maximum sleep, in case the wall clock was changed."""
PAUSE_S = 0.2
"""Minimum time between two passes."""
NODES_PER_BATCH = 64
"""Nodes checked before yielding to the event loop."""
COPIES_PER_BATCH = 256
"""Surplus copies checked before yielding to the event loop."""
SURPLUS_POLL_S = 1.0


class EvictionController(Controller):
    """Propose evictions when ``tolerationSeconds`` runs out, or when a deferred stop is due."""

    def applied(self, index: int) -> None:
        """Wake the loop if a stop is deferred, or there are tainted nodes and jobs with time-limited tolerations."""
        store = self._state.store
        if store.attempts.deferred_ms or (store.jobs.with_timed_tolerations and store.nodes.evicting):
            self._woken.set()

    async def run(self) -> None:
        """Evict while this replica leads, until cancelled."""
        store = self._state.store
        while True:
            slots, soonest_ms = list(store.nodes.evicting) if store.jobs.with_timed_tolerations else [], inf
            if slots and store.nodes.are_all_lost():  # tolerations stand still, so each proposal would change nothing
                slots = []
            for first in range(0, len(slots), NODES_PER_BATCH):
                command, next_ms = eviction_due(store, self._wall_ms(), slots[first : first + NODES_PER_BATCH])
                if command is not None:
                    await self._propose(command, "an eviction was not committed")
                soonest_ms = min(soonest_ms, next_ms)
                await asyncio.sleep(0)
            await self._stop_surplus_copies()
            await asyncio.sleep(PAUSE_S)
            idle_s = SURPLUS_POLL_S if store.attempts.deferred_ms else IDLE_S
            await self._woken.wait(min(idle_s, max(0.0, (soonest_ms - self._wall_ms()) / 1000)))

    async def _stop_surplus_copies(self) -> None:
        store = self._state.store
        rows = [row for row, _ in store.attempts.deferred_ms.items()]
        for first in range(0, len(rows), COPIES_PER_BATCH):
            now_ms = self._wall_ms()
            nodes = {
                store.nodes.names[store.attempts.node[row]]: None
                for row in rows[first : first + COPIES_PER_BATCH]
                if row in store.attempts.deferred_ms and surplus.is_stop_due(store, row, now_ms)
            }
            if nodes:
                await self._propose(Evict(tuple(nodes), now_ms), "the stop of a surplus copy was not committed")
            await asyncio.sleep(0)
