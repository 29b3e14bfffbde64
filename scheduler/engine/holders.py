from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from scheduler.engine import gpus
from scheduler.engine.selectors import Flags, Int64s
from scheduler.engine.world import PlacementRequest
from scheduler.model import PRIORITY_MAX

if TYPE_CHECKING:
    from scheduler.state.budgets import Held
    from scheduler.state.state import State

_NOBODY: Final = -PRIORITY_MAX - 1
_STAYS: Final = PRIORITY_MAX + 1


class Holders:
    """The attempts that hold the ports and GPUs that a request needs.

    Args:
        state: The applied state. In-flight placements are ignored.
        request: The allocation to place.
        protected: Attempts that disruption budgets protect.
        count: The number of nodes.
    """

    def __init__(self, state: State, request: PlacementRequest, held: Held | None, count: int) -> None:
        self._state = state
        self._held = held
        self._gpus = request.gpu_thousandths
        self._highest = np.full(count, _NOBODY)
        """By node, the highest priority that holds one of the ports."""
        for port in request.ports:
            holders = state.books.nodes.port_holders.get(port, {})
            slots, rows = (np.array(list(each), dtype=np.int64) for each in (holders.keys(), holders.values()))
            self._highest[slots] = np.maximum(self._highest[slots], self._priorities(rows))
        if self._gpus:
            self._find_users(count)

    def free_without(self, level: int) -> Flags:
        """Return the nodes whose ports and GPUs suffice once all priorities up to `level` are preempted."""
        free: Flags = self._highest <= level
        if not self._gpus:
            return free
        left, goes = self._left.copy(), self._users[2] <= level
        node, device, _, thousandths = self._users[:, goes]
        np.add.at(left, (node, device), thousandths)
        return free & gpus.room(left, self._gpus)

    def _find_users(self, count: int) -> None:
        attempts, left = self._state.books.attempts, self._state.books.nodes.gpus.free(count)
        self._left = np.zeros((count, 1), dtype=np.int64) if left is None else left
        shares = [(row, device, had.thousandths) for row, had in attempts.gpus.items() for device in had.devices]
        row, device, thousandths = np.array(shares, dtype=np.int64).reshape(-1, 3).T
        users = np.array([attempts.node.gather(row), device, self._priorities(row), thousandths])
        self._users = users[:, attempts.ended_ms.gather(row) == 0]
        """Rows: node, device, priority, thousandths. One column per GPU share."""

    def _priorities(self, rows: Int64s) -> Int64s:
        """Return the attempts' priorities. Stopping attempts get the lowest, protected ones the highest."""
        if not len(rows):
            return rows
        attempts = self._state.books.attempts
        found = np.where(attempts.stop_index.gather(rows) > 0, _NOBODY, attempts.priority.gather(rows))
        if self._held is not None:
            found[self._held.keeps(rows)] = _STAYS
        return found
