"""The leader's part of an upgrade: replay the old log, and commit the resulting state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cluster import compatibility
from cluster.errors import SkerryError
from cluster.runtime.clock import Wakeup
from cluster.telemetry.log import Logger
from raft.core.events import Role
from raft.messages import Entry
from raft.node.driver import Driver
from scheduler.errors import EntryFailed
from scheduler.model import commands
from scheduler.protocols import Trace
from scheduler.replication.history import freeze_with_history
from scheduler.replication.state_machine import RaftStateMachine
from scheduler.replication.upgrade.parts import UpgradedSnapshot
from scheduler.replication.upgrade.replay import replay
from scheduler.state.results import Result
from scheduler.state.snapshot import FrozenState

PROPOSE_S: Final = 10.0
RETRY_S: Final = 0.5


class UpgradeProposer:
    """Ends the wait of all replicas for a state under the new rules, if this one is the leader.

    Attributes:
        alert: Why the state could not be committed, or "".
    """

    def __init__(self, *, driver: Driver, machine: RaftStateMachine, trace: Trace, log: Logger) -> None:
        self._driver = driver
        self._machine = machine
        self._trace = trace
        self._log = log
        self._woken = Wakeup()
        self._snapshot: UpgradedSnapshot | None = None
        """Kept for a later term. No entry after it has been applied anywhere, or the wait would be over."""
        self.alert = ""

    def applied(self, index: int) -> None:
        """Note that Raft has passed more entries to the state machine."""
        if not self._machine.is_usable or self._snapshot is not None:
            self._woken.set()

    async def run(self) -> None:
        """Propose the state whenever that is this replica's turn, until cancelled.

        Raises:
            EntryFailed: The old log cannot be replayed.
        """
        while True:
            await self._woken.wait()
            while self._is_due():
                self._snapshot = self._snapshot or await self._replay()
                await self._propose(self._snapshot)
            self.alert = ""
            if self._machine.is_usable:
                self._snapshot = None

    def _is_due(self) -> bool:
        """Return whether the state waits, and this leader has committed all the entries of its predecessors."""
        core, applied_index = self._driver.core, self._driver.applied_index
        if self._machine.is_usable or core.role is not Role.LEADER or applied_index < core.log.base_index:
            return False
        return core.log.term_at(applied_index) == core.term

    async def _replay(self) -> UpgradedSnapshot:
        machine, log = self._machine, self._driver.core.log
        tail = log.slice(machine.state.index + 1, self._driver.applied_index)
        self._log.info("replaying the log of an earlier version", first=tail[0].index, last=tail[-1].index)
        # Up to 0.4.0, snapshots held no events. A short log is kept from its start, and then still has them.
        lacks_events = machine.event_broker.dropped_index > 0 and log.base_index == 0
        head = log.slice(1, machine.state.index) if lacks_events else ()
        snapshot, results = await asyncio.to_thread(self._replay_copy, machine.freeze(), head, tail)
        self._trace.emit("upgrade", do="replay", index=snapshot.index, rules=compatibility.RULES)
        for result in results:  # the old replicas may have stopped before they applied and traced the last entries
            for kind, fields in (*result.changes, *result.traced):
                self._trace.emit(kind, **fields)
        return snapshot

    def _replay_copy(
        self, frozen: FrozenState, head: Sequence[Entry], tail: Sequence[Entry]
    ) -> tuple[UpgradedSnapshot, list[Result]]:
        """Replay the tail, and return the snapshot and the results to trace. This runs in a thread."""
        loaded = self._machine.load(frozen.index, frozen.term, frozen.chunks())
        state, events = loaded.state, self._machine.event_broker.empty()
        events.restore(state.index, loaded.events)
        if head:
            with suppress(EntryFailed):  # the state does not depend on these entries
                from_start = events.empty()
                replay(state.empty(), head, from_start)
                events = from_start
        results: list[Result] = []
        replay(state, tail, events, results.append)
        data = b"".join(freeze_with_history(state, events).chunks())
        return UpgradedSnapshot(state.index, state.term, data), results

    async def _propose(self, snapshot: UpgradedSnapshot) -> None:
        config = self._driver.core.config
        try:
            for part in snapshot.parts(min(config.snapshot_chunk_bytes, config.uncommitted_bytes_max // 2)):
                await self._driver.propose(commands.encode(part), timeout_s=PROPOSE_S)
        except SkerryError as error:
            self.alert = f"the upgraded state cannot be committed: {error.message}; {error.hint}"
            self._log.warning("the upgraded state was not committed", code=error.code, why=error.message)
            await asyncio.sleep(RETRY_S)
