from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence

from scheduler.roster import ClusterHealth

POLL_S = 2.0
POLL_TIMEOUT_S = 0.5
ABSENT_S = 6.0


class NodePresence:
    """Track which nodes have a session with any replica.

    This knowledge is local and never committed. A node without a session for `ABSENT_S` is absent: it gets no new
    allocations, but those it has are left alone. Replicas exchange their session lists, so only one of each pair polls.

    Args:
        health: Queries the other replicas.
        registered: Returns the sorted IDs of the registered nodes.
        now_s: Monotonic seconds.
        on_change: Called when the set of absent nodes changes.
    """

    def __init__(
        self,
        *,
        health: ClusterHealth,
        registered: Callable[[], Sequence[str]],
        now_s: Callable[[], float],
        on_change: Callable[[], None],
    ) -> None:
        self._health = health
        self._registered = registered
        self._now_s = now_s
        self._on_change = on_change
        self._seen_s: dict[str, float] = {}
        self._reported_s: dict[str, float] = {}
        """When each replica last reported its sessions."""
        self._absent: tuple[str, ...] = ()

    @property
    def absent(self) -> tuple[str, ...]:
        """Registered nodes without a session, sorted."""
        return self._absent

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await self.poll()
            await asyncio.sleep(POLL_S)

    def record(self, replica: str, nodes: Collection[str]) -> None:
        """Record that `replica` has sessions with these nodes."""
        self._reported_s[replica] = now_s = self._now_s()
        self._seen_s.update(dict.fromkeys(nodes, now_s))

    async def poll(self) -> None:
        """Query the replicas that have not reported recently, and update the absent nodes."""
        now_s = self._now_s()
        known = [replica for replica, reported_s in self._reported_s.items() if now_s - reported_s < POLL_S / 2]
        for replica, nodes in (await self._health.sessions(known=known, timeout_s=POLL_TIMEOUT_S)).items():
            self.record(replica, nodes)
        now_s = self._now_s()
        registered = self._registered()
        for node in registered:
            self._seen_s.setdefault(node, now_s)
        absent = tuple(node for node in registered if now_s - self._seen_s[node] >= ABSENT_S)
        if absent != self._absent:
            self._absent = absent
            self._on_change()
