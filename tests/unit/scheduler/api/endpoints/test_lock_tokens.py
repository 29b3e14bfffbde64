"""The fencing tokens that a replica returns for lock requests."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from scheduler.api.endpoints.locks import AcquireRequest, LockHandlers
from scheduler.state.results import LockResult


class JoiningReplica:
    """A replica that learns the cluster's generation from the log, and so only after a read barrier."""

    def __init__(self) -> None:
        self.known = 0
        self.proposer = self.clients = self

    def generation(self) -> int:
        return self.known

    async def barrier(self, *, timeout_s: float) -> None:
        self.known = 3

    async def acquire(self, session: str, serial: int, lock: str, **_: float) -> LockResult:
        return LockResult(index=70, lock=lock, outcome="held", token=70)


async def test_token_from_a_joining_replica_exceeds_all_earlier_tokens() -> None:
    call: Any = SimpleNamespace(path={"lock": "db"}, body=AcquireRequest("s", 1))
    services: Any = JoiningReplica()
    assert (await LockHandlers(services).acquire(call)).token == "3:70"
