"""State digests, and isolation of a replica whose state has diverged from the majority's.

Raft compares the digests, stops applying entries on a diverged replica and fetches a fresh snapshot. This module covers
the components that read the state directly: API requests are rejected, agents are disconnected and scheduling pauses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from cluster.telemetry.log import Logger
from raft.errors import StateDiverged
from raft.node.telemetry import ConsistencyStatus
from scheduler.state import ClusterState


class Suspendable(Protocol):
    """A component that serves agents from the state."""

    async def suspend(self, why: str) -> None:
        """Disconnect all agents and admit none until `resume`."""
        ...

    def resume(self) -> None:
        """Admit agents again."""
        ...


class ConsistencyGuard:
    """Keep clients, agents and the worker away from a diverged state.

    Args:
        node: This replica's ID.
        status: Returns the result of Raft's consistency check.
        sessions: The agent sessions.
        pause: Makes the worker take a read barrier before it plans again. The barrier waits for a usable state.
    """

    def __init__(
        self,
        *,
        node: str,
        status: Callable[[], ConsistencyStatus],
        sessions: Suspendable,
        pause: Callable[[], None],
        log: Logger,
    ) -> None:
        self._node = node
        self._status = status
        self._sessions = sessions
        self._pause = pause
        self._log = log
        self._changed = asyncio.Event()
        if status() is not ConsistencyStatus.OK:
            self.changed()

    def check(self) -> None:
        """Raise StateDiverged if the local state must not be used."""
        if self._status() is ConsistencyStatus.DIVERGED:
            raise StateDiverged(
                f"the state of replica {self._node} differs from the majority's and is being refetched",
                hint="use another replica; `skerry status` shows the digests",
            )

    @property
    def alert(self) -> str:
        """The alert for operators, or "" if the state is consistent."""
        status = self._status()
        if status is ConsistencyStatus.DIVERGED:
            return f"the state of {self._node} differs from the majority's and is being refetched"
        if status is ConsistencyStatus.SPLIT:
            return "the replicas' states differ and no majority agrees: writes are halted"
        return ""

    def changed(self) -> None:
        """Handle a change of the consistency status."""
        if self._status() is ConsistencyStatus.DIVERGED:
            self._pause()
        self._changed.set()

    async def run(self) -> None:
        """Suspend and resume agent sessions as the status changes, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            if self._status() is ConsistencyStatus.OK:
                self._sessions.resume()
                self._log.info("the state matches the majority's")
            else:
                self._log.error(self.alert, code=StateDiverged.code)
            if self._status() is ConsistencyStatus.DIVERGED:
                await self._sessions.suspend("the state of this replica is being refetched")


class StateDigester:
    """Compute the state's digest on demand, in a thread, at most once per index."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._last: tuple[int, str] = (-1, "")
        self._store: object = None
        self._lock = asyncio.Lock()

    async def digest(self) -> tuple[int, str]:
        """Return (index, digest) for the currently applied index or a later one."""
        async with self._lock:
            if self._last[0] != self._state.index or self._store is not self._state.store:
                frozen, self._store = self._state.freeze(), self._state.store  # a restore replaces the store
                self._last = (frozen.index, await asyncio.to_thread(frozen.digest))
            return self._last
