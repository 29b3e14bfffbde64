"""Replicas whose typed RPCs reach each other in memory."""

from __future__ import annotations

from raft.errors import Overloaded
from scheduler.replication.rpc import Replicas


class LinkedReplicas:
    """Some replicas by ID. Requests to those in `down` fail, and `sent` lists the destinations of all requests."""

    def __init__(self, *names: str) -> None:
        self.leader: str | None = names[0]
        self.down: set[str] = set()
        self.sent: list[str] = []
        self.by_id = {name: self._replica(name, [other for other in names if other != name]) for name in names}

    def _replica(self, name: str, others: list[str]) -> Replicas:
        return Replicas(
            node=name, others=lambda: others, leader=lambda: self.leader, peers=self, trace_by_sampling=lambda _: None
        )

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        """Deliver a request."""
        self.sent.append(to)
        if to in self.down:
            raise Overloaded("busy")
        return await self.by_id[to].serve("peer", method, body)
