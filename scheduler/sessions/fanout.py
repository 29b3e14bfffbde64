"""Send changes of the desired state to all agents of a replica, with one read barrier per batch of agents.

The loop is level-triggered: `mark` only says that a node may have changed, and each session then sends whatever is new.
A session never blocks the loop. If its agent is slow to read, the session finishes sending in a task of its own.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Final

from cluster.errors import SkerryError
from cluster.runtime.clock import Wakeup
from scheduler.replication.proposals import Proposer
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.session import AgentSession

BARRIER_S: Final = 2.0
RETRY_S: Final = 0.2
BATCH_MAX: Final = 1024
PER_ITERATION: Final = 48
"""Sessions served per event loop iteration. Raft messages and submissions are handled in between."""
ATTEMPTS_PER_SESSION: Final = 8
"""A new session is sent all of its node's attempts. This many of them count as another session."""
INTERVAL_S_PER_NODE: Final = 0.000075
INTERVAL_S_MAX: Final = 0.075
"""Batches start this far apart in a large cluster, so that more nodes share each barrier."""


class Fanout:
    """The loop that pushes desired state.

    Args:
        sessions: This replica's sessions, by node.
        proposer: Runs the read barriers.
        catalog: Its changes are sent first, because a workload's network rules must arrive before it starts.
        check_open: Raises SkerryError while this replica must not serve these sessions.
        nodes: Returns the number of nodes in the cluster.
    """

    def __init__(
        self,
        sessions: Mapping[str, AgentSession],
        proposer: Proposer,
        catalog: CatalogPublisher,
        check_open: Callable[[], None] = lambda: None,
        nodes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._nodes = nodes
        self._sessions = sessions
        self._proposer = proposer
        self._catalog = catalog
        self._check_open = check_open
        self._marked: dict[str, None] = {}
        self._woken = Wakeup()

    def mark(self, nodes: Iterable[str]) -> None:
        """Signal that the desired state of these nodes may have changed."""
        for node in nodes:
            if node in self._sessions:
                self._marked[node] = None
        if self._marked:
            self._woken.set()

    async def run(self) -> None:
        """Push until cancelled."""
        clock = asyncio.get_running_loop().time
        while True:
            if not self._marked:
                await self._woken.wait()
            began_s, batch = clock(), self._take_batch()
            if not batch:
                continue
            try:
                await self._push(list(batch.values()))
            except SkerryError:
                self.mark(batch)
                await asyncio.sleep(RETRY_S)
            if len(self._marked) < BATCH_MAX:
                interval_s = min(self._nodes() * INTERVAL_S_PER_NODE, INTERVAL_S_MAX)
                await asyncio.sleep(began_s + interval_s - clock())

    def _take_batch(self) -> dict[str, AgentSession]:
        batch = {}
        for node in list(islice(self._marked, BATCH_MAX)):
            del self._marked[node]
            session = self._sessions.get(node)
            if session is not None and session.stream.needs_push():
                batch[node] = session
        return batch

    async def _push(self, sessions: list[AgentSession]) -> None:
        await self._proposer.barrier(timeout_s=BARRIER_S)
        waiting = deque(sessions)
        while waiting:
            await self._catalog.refresh()
            self._check_open()  # since the barrier, a fork may have ended or the state may have diverged
            budget = PER_ITERATION
            while waiting and budget > 0:
                stream = waiting.popleft().stream
                budget -= 1 + stream.full_set_size() // ATTEMPTS_PER_SESSION
                stream.push()
            if waiting:
                await asyncio.sleep(0)
