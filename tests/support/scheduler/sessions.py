"""The replica's side of an agent session, on a fake connection."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

from msgspec.structs import replace

from cluster.constant_functions import always_empty, always_zero
from scheduler.model.agent_protocol import PROTOCOL_VERSION, AgentHello, Desired
from scheduler.model.types import Capacity
from scheduler.sessions.session import AgentSession
from tests.support.scheduler.scheduler_world import SchedulerWorld

HELLO = AgentHello(PROTOCOL_VERSION, "a1", "i1", "b1", "", Capacity(4000, 1 << 32, 1000), "full", "", "a1")


class FakeConnection:
    """A connection on which nothing is sent while `has_room` is cleared."""

    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.inbox: asyncio.Queue[Any] = asyncio.Queue()
        self.receive = self.inbox.get
        self.close = AsyncMock()
        self.has_room = asyncio.Event()
        self.has_room.set()

    def try_send(self, body: Any) -> bool:
        if self.has_room.is_set():
            self.sent.append(body)
        return self.has_room.is_set()

    async def send(self, body: Any) -> None:
        await self.has_room.wait()
        self.sent.append(body)

    def assigned(self) -> list[str]:
        return [
            assignment.allocation for told in self.sent if isinstance(told, Desired) for assignment in told.assignments
        ]


def session_of(world: SchedulerWorld, wire: FakeConnection, node: str = "a1", **given: Any) -> AgentSession:
    parts: dict[str, Any] = dict.fromkeys(("proposer", "log", "renewals", "values", "reports", "catalog"), Mock())
    parts |= {
        "wall_ms": always_zero,
        "wait_applied": AsyncMock(),
        "joined_addresses": always_empty,
        "mark_dirty": Mock(),
    }
    parts["subscribe"] = Mock()
    parts |= {"connection": wire, "hello": replace(HELLO, node=node), "generation": 1, "state": world.state}
    return AgentSession(**parts | given)
