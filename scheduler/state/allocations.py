"""Allocation attempts and their recent failures.

Each attempt is one row of `AttemptTable`. The attempts of an allocation form a chain from newest to oldest, of which
`HISTORY_KEPT` ended ones are kept.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np
from numpy.typing import NDArray

from scheduler.lifecycle import HOLDING, LIVE, TRANSITIONS, AttemptEvent
from scheduler.model import AllocationState, Capacity, Exit, GpuShare
from scheduler.state.columns import Int64s, Table, fill
from scheduler.state.paged import Objects, Section

HISTORY_KEPT: Final = 4
STATES: Final = tuple(AllocationState)
STATE_CODE: Final = {state: code for code, state in enumerate(STATES)}
LIVE_CODES: Final = tuple(STATE_CODE[state] for state in LIVE)
UNKNOWN_CODE: Final = STATE_CODE[AllocationState.UNKNOWN]
PLACED_CODE: Final = STATE_CODE[AllocationState.PLACED]
RUNNING_CODE: Final = STATE_CODE[AllocationState.RUNNING]
NONE: Final = -1
_NO_RESOURCES: Final[dict[str, int]] = {}


def _state_mask(*states: AllocationState) -> NDArray[np.bool_]:
    """Return a lookup array that says, for each state code, whether it is one of `states`."""
    flags = np.zeros(len(STATES), dtype=np.bool_)
    flags[[STATE_CODE[state] for state in states]] = True
    return flags


IS_LIVE: Final = _state_mask(*LIVE)
IS_HOLDING: Final = _state_mask(*HOLDING)
IS_STOPPABLE: Final = _state_mask(
    *(
        state
        for state in LIVE
        if TRANSITIONS[state, AttemptEvent.STOP_ORDERED] is AllocationState.STOPPING
        and state is not AllocationState.STOPPING
    )
)

_COLUMNS: Final = (
    "job", "ordinal", "attempt", "epoch", "node", "state", "version", "cpu", "memory", "pids", "storage",
    "pid", "sequence", "placed_ms", "started_ms", "ended_ms", "streak", "failures", "stop_index", "previous",
    "fence", "lost_index", "priority", "replaceable",
)  # fmt: skip


_PLACED: Final = (
    "job", "ordinal", "attempt", "epoch", "node", "version", "cpu", "memory", "pids", "storage", "placed_ms", "fence",
    "priority", "sequence", "state",
)  # fmt: skip
"""The columns that are set when an attempt is created."""


class AttemptTable:
    """All retained attempts. Each column is an attribute. The `previous` column holds row + 1."""

    def __init__(self, table: Table | None = None) -> None:
        self.table = table or Table(_COLUMNS)
        c = self.table.columns
        self.job, self.ordinal, self.attempt, self.epoch = c["job"], c["ordinal"], c["attempt"], c["epoch"]
        self.node, self.version, self._state = c["node"], c["version"], c["state"]
        self.pid, self.sequence = c["pid"], c["sequence"]
        self.placed_ms, self.started_ms, self.ended_ms = c["placed_ms"], c["started_ms"], c["ended_ms"]
        self.streak, self.failures, self.stop_index = c["streak"], c["failures"], c["stop_index"]
        """`stop_index` is the log index of the decision to stop the attempt, or 0."""
        self._cpu, self._memory, self._pids, self._storage = c["cpu"], c["memory"], c["pids"], c["storage"]
        self._previous = c["previous"]
        self.fence, self.lost_index, self.priority = c["fence"], c["lost_index"], c["priority"]
        """Meanings of these columns:

        - `fence`: 0 if the attempt outlives its node's lease, else 1 + its stop grace period in seconds.
        - `lost_index`: the log index at which its node was declared lost, or 0 if the node is not lost.
        - `priority`: the job's priority, kept up to date while this is the allocation's newest attempt.
        """
        self.replaceable = c["replaceable"]
        """1 if the attempt was placed with `on_disconnect: replace`, else 0."""
        self._placed = tuple(c[name] for name in _PLACED)
        self.ports: Objects[tuple[int, ...]] = Objects(tuple[int, ...])
        self.extended: Objects[dict[str, int]] = Objects(dict[str, int])
        """Named resources, for the attempts that have any."""
        self.gpus: Objects[GpuShare] = Objects(GpuShare)
        self.cgroups: Objects[str] = Objects(str)
        self.exits: Objects[Exit] = Objects(Exit)
        self.causes: dict[int, str] = {}
        """Why the cluster stopped an attempt. Not in snapshots, so no decision may depend on it."""

    def add(self, *, job: int, ordinal: int, attempt: int, epoch: int, node: int, version: int, need: Capacity,
            ports: tuple[int, ...], placed_ms: int, previous: int, fence: int, priority: int) -> int:  # fmt: skip
        """Add an attempt in state `placed` and return its row. `previous` is the row of its predecessor or `NONE`."""
        row = self.table.new_row()
        fill(self._placed, row, (
            job, ordinal, attempt, epoch, node, version, need.cpu_millicores, need.memory_bytes, need.pids,
            need.storage_bytes, placed_ms, fence, priority, NONE, PLACED_CODE,
        ))  # fmt: skip
        if ports:
            self.ports[row] = ports
        if need.extended:
            self.extended[row] = need.extended
        if previous != NONE:
            self._previous[row] = previous + 1
            self._trim(row)
        return row

    def state(self, row: int) -> AllocationState:
        """Return the state of an attempt."""
        return STATES[self._state[row]]

    def set_state(self, row: int, state: AllocationState) -> None:
        """Set the state. The caller has checked the transition."""
        self._state[row] = STATE_CODE[state]

    def effective_state(self, row: int) -> AllocationState:
        """Return the state to use for transitions: an unknown attempt with a committed stop counts as stopping."""
        code = self._state[row]
        stopping = code == UNKNOWN_CODE and self.stop_index[row] > 0
        return AllocationState.STOPPING if stopping else STATES[code]

    def states(self, rows: Int64s) -> Int64s:
        """Return the state codes (positions in `STATES`) of many rows."""
        return self._state.gather(rows)

    def may_run(self, row: int) -> bool:
        """Return whether the attempt is running, or probably running, and has no stop order."""
        return self._state[row] == RUNNING_CODE or bool(self.unreported(np.array([row]))[0])

    def unreported(self, rows: Int64s) -> NDArray[np.bool_]:
        """Return which attempts are on a node that returned after being lost and has not reported them yet."""
        found: NDArray[np.bool_] = self.states(rows) == UNKNOWN_CODE
        found &= (self.lost_index.gather(rows) == 0) & (self.stop_index.gather(rows) == 0)
        return found

    def running_rows(self) -> Int64s:
        """Return the rows of all running attempts, ascending."""
        return np.flatnonzero(self._state.dense(self.table.rows) == RUNNING_CODE)

    def order_stop(self, rows: Int64s, index: int) -> None:
        """Mark placed or running attempts as stopping by the decision at `index`."""
        self._state.scatter(rows, STATE_CODE[AllocationState.STOPPING])
        self.stop_index.scatter(rows, index)

    def note_cause(self, rows: Iterable[int], cause: str) -> None:
        """Record why attempts are about to be stopped. Those already stopping keep their first cause."""
        self.causes.update((row, cause) for row in rows if not self.stop_index[row])

    def need(self, row: int) -> Capacity:
        """Return the resources allocated to an attempt."""
        extended = self.extended.get(row, _NO_RESOURCES)
        return Capacity(self._cpu[row], self._memory[row], self._pids[row], self._storage[row], extended)

    def amounts(self, rows: Int64s) -> list[Int64s]:
        """Return the resources allocated to many attempts, one array for each of `RESOURCES`."""
        return [column.gather(rows) for column in (self._cpu, self._memory, self._pids, self._storage)]

    def previous(self, row: int) -> int:
        """Return the row of the previous attempt, or `NONE`."""
        return self._previous[row] - 1

    def chain(self, row: int) -> list[int]:
        """Return `row` and its retained predecessors, newest first."""
        rows = []
        while row != NONE:
            rows.append(row)
            row = self.previous(row)
        return rows

    def is_abandoned(self, row: int) -> bool:
        """Return whether the attempt is on a lost node and the cluster does not wait for it.

        A `stop` attempt has been fenced by then. A `replace` attempt may still be running.
        """
        return self.lost_index[row] > 0 and (self.fence[row] > 0 or self.replaceable[row] > 0)

    def abandoned(self, newest: Int64s) -> list[int]:
        """Return the rows in these chains for which `is_abandoned` holds."""
        found, rows = list[int](), newest[newest != NONE]
        while len(rows):
            found += filter(self.is_abandoned, rows[self.lost_index.gather(rows) > 0].tolist())
            rows = self._previous.gather(rows) - 1
            rows = rows[rows != NONE]
        return found

    def find(self, newest: int, epoch: int) -> int:
        """Return the row with this epoch in the chain that starts at `newest`, or `NONE`."""
        row = newest
        while row != NONE and self.epoch[row] != epoch:
            row = self.previous(row)
        return row

    def drop(self, newest: int) -> None:
        """Free a whole chain, which must contain no live attempt."""
        for row in self.chain(newest):
            self._free(row)

    def drop_many(self, newest: Int64s) -> None:
        """Like `drop`, for many chains."""
        if len(newest) <= 1:  # same order of freed rows, without the cost of arrays
            for row in newest.tolist():
                self.drop(row)
            return
        rows, chains = newest, [newest]
        while len(rows):
            rows = self._previous.gather(rows) - 1
            rows = rows[rows != NONE]
            chains.append(rows)
        dropped = np.concatenate(chains)
        assert not IS_LIVE[self.states(dropped)].any(), "a live attempt is never forgotten"
        self.table.free_many(dropped)
        for row in dropped.tolist():
            self._forget(row)

    def _trim(self, newest: int) -> None:
        """Free ended attempts beyond `HISTORY_KEPT`. Live attempts on lost nodes stay, however old."""
        rows = self.chain(newest)
        if len(rows) <= HISTORY_KEPT + 1:
            return
        kept = rows[HISTORY_KEPT : HISTORY_KEPT + 1]
        for row in rows[HISTORY_KEPT + 1 :]:
            if self._state[row] in LIVE_CODES:
                kept.append(row)
            else:
                self._free(row)
        for row, before in zip(kept, [*kept[1:], NONE], strict=True):
            self._previous[row] = before + 1

    def _free(self, row: int) -> None:
        assert self._state[row] not in LIVE_CODES, "a live attempt is never forgotten"
        self.table.free_row(row)
        self._forget(row)

    def _forget(self, row: int) -> None:
        self.ports.discard(row)
        self.extended.discard(row)
        self.gpus.discard(row)
        self.cgroups.discard(row)
        self.exits.discard(row)
        self.causes.pop(row, None)

    def used_rows(self) -> Int64s:
        """Return the rows in use, ascending."""
        return np.flatnonzero(self.epoch.dense(self.table.rows))

    def snapshot(self) -> AttemptTable:
        """Return a copy-on-write snapshot in O(pages)."""
        frozen = AttemptTable(self.table.snapshot())
        frozen.ports, frozen.extended, frozen.gpus = (
            self.ports.snapshot(), self.extended.snapshot(), self.gpus.snapshot()
        )  # fmt: skip
        frozen.cgroups, frozen.exits = self.cgroups.snapshot(), self.exits.snapshot()
        return frozen

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        objects: dict[str, Section] = {
            "attempts/ports": self.ports,
            "attempts/extended": self.extended,
            "attempts/gpus": self.gpus,
            "attempts/cgroups": self.cgroups,
            "attempts/exits": self.exits,
        }
        return {**self.table.sections("attempts"), **objects}
