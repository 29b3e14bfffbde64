"""Keep the replicated state in line with the volumes that a connected node has on its disk.

The comparison is level-triggered. It is repeated whenever either side has changed, so it also corrects a report of an
earlier session that was committed late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.errors import SkerryError
from scheduler.model.limits import LIMITS
from scheduler.model.volumes import ABSENT, ENTRIES_MAX, Entries, InventoryUpdate
from scheduler.state import ClusterState
from scheduler.state.tables.volumes import UNKNOWN_MAX

INVENTORY_MAX = LIMITS["volumes"].cluster + UNKNOWN_MAX
"""An honest node has at most all known and all unknown volumes."""


class InventoryTracker:
    """The inventory of one session.

    Args:
        state: The replicated state.
        node: The agent's node.
        commit: Proposes a `ReportVolumes` with these entries. Raises SkerryError.
    """

    def __init__(self, state: ClusterState, node: str, commit: Callable[[Entries], Awaitable[object]]) -> None:
        self._state = state
        self._node = node
        self._commit = commit
        self._inventory: dict[str, int] = {}
        self._is_complete = False
        self._compared: object = None
        """The node's `VolumeTable.version` at the last comparison, or None if another one is due."""

    def on_heartbeat(self, update: InventoryUpdate | None) -> bool:
        """Take a heartbeat's update, if it has one, and return whether `compare` is due. So heartbeats pace retries."""
        if update is not None:
            for volume, index in update.entries:
                if index == ABSENT:
                    self._inventory.pop(volume, None)
                elif volume in self._inventory or len(self._inventory) < INVENTORY_MAX:
                    self._inventory[volume] = index
            self._is_complete |= update.complete
            self._compared = None
        return self._is_complete and self._compared is not self._state.store.volumes.version(self._node)

    async def compare(self) -> None:
        """Commit the entries that would change the state. If that fails, it is due again."""
        try:
            await self._commit_differences()
        except SkerryError:
            self._compared = None

    async def _commit_differences(self) -> None:
        self._compared = self._state.store.volumes.version(self._node)
        names = sorted(dict.fromkeys([*self._inventory, *self._state.store.volumes.on_node(self._node)]))
        for first in range(0, len(names), ENTRIES_MAX):
            assess = self._state.store.volumes.assess
            entries = ((name, self._inventory.get(name, ABSENT)) for name in names[first : first + ENTRIES_MAX])
            if news := tuple(entry for entry in entries if assess(self._node, *entry) != (None, None)):
                await self._commit(news)
            await asyncio.sleep(0)
        ordered = self._state.store.volumes.removed_on(self._node)
        if deleted := [name for name, index in ordered if self._inventory.get(name) != index]:
            await self._commit(tuple((name, self._inventory.get(name, ABSENT)) for name in deleted))
