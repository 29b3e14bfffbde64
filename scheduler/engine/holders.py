from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from scheduler.engine import gpus
from scheduler.engine.selectors import Mask, Int64s
from scheduler.engine.world import PlacementRequest
from scheduler.model import PRIORITY_MAX

if TYPE_CHECKING:
    from scheduler.state.budgets import ProtectedAttempts
    from scheduler.state.state import FSM

_BELOW_ALL: Final = -PRIORITY_MAX - 1
_ABOVE_ALL: Final = PRIORITY_MAX + 1


class PortAndGpuHolders:
    """The attempts that hold the ports and GPUs that a request needs.

    Args:
        state: The applied state. In-flight placements are ignored.
        request: The allocation to place.
        protected: Attempts that disruption budgets protect.
        count: The number of nodes.
    """

    def __init__(self, state: FSM, request: PlacementRequest, protected: ProtectedAttempts | None, count: int) -> None:
        self._state = state
        self._protected = protected
        self._gpus = request.gpu_thousandths
        self._highest = np.full(count, _BELOW_ALL)
        """By node, the highest priority that holds one of the ports."""
        for port in request.ports:
            holders = state.store.nodes.port_holders.get(port, {})
            slots, rows = (np.array(list(each), dtype=np.int64) for each in (holders.keys(), holders.values()))
            self._highest[slots] = np.maximum(self._highest[slots], self._priorities(rows))
        if self._gpus:
            self._find_users(count)

    def free_without(self, level: int) -> Mask:
        """Return the nodes whose ports and GPUs suffice once all priorities up to `level` are preempted."""
        free: Mask = self._highest <= level
        if not self._gpus:
            return free
        left, preempted = self._left.copy(), self._users[2] <= level
        node, device, _, thousandths = self._users[:, preempted]
        np.add.at(left, (node, device), thousandths)
        return free & gpus.fit_mask(left, self._gpus)

    def _find_users(self, count: int) -> None:
        attempts, left = self._state.store.attempts, self._state.store.nodes.gpus.free(count)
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
        attempts = self._state.store.attempts
        found = np.where(attempts.stop_index.gather(rows) > 0, _BELOW_ALL, attempts.priority.gather(rows))
        if self._protected is not None:
            found[self._protected.contains(rows)] = _ABOVE_ALL
        return found
