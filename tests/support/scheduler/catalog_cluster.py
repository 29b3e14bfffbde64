"""A replica's catalog publisher with real sessions, and the catalogs that its nodes receive."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

from msgspec.structs import replace

from agents.network.overlay import NodeCatalog
from scheduler.model.networking.catalog import Catalog
from scheduler.model.networking.catalog_stream import (
    CatalogBatch,
)
from scheduler.model.networking.network import ClusterNetwork
from scheduler.sessions.catalog import DELAY_S, CatalogPublisher
from scheduler.sessions.fanout import Fanout
from scheduler.sessions.session import AgentSession
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import job
from tests.support.scheduler.sessions import HELLO, FakeConnection, session_of

NODES = [f"a{number}" for number in range(10)]
LAST = NODES[-1]
"""It is the last to get each batch."""


class Cluster:
    """A replica with a session for each node."""

    def __init__(
        self, messages_per_s: int = 0, subnet_prefix: int = 24, bytes_per_s: int | None = None, nodes: list[str] = NODES
    ) -> None:
        self.world = SchedulerWorld(*nodes, network=ClusterNetwork(subnet_prefix=subnet_prefix))
        self.wires = {node: FakeConnection() for node in nodes}
        sessions: dict[str, AgentSession] = {}
        self.publisher = CatalogPublisher(CatalogFeed(self.world.state), sessions, messages_per_s, bytes_per_s)
        self.fanout = Fanout(sessions, AsyncMock(), self.publisher)
        for node, wire in self.wires.items():
            sessions[node] = session_of(
                self.world,
                wire,
                hello=replace(HELLO, node=node, catalog=(0, 0)),
                catalog=self.publisher.feed,
                mark_dirty=partial(self.fanout.mark, [node]),
                subscribe=partial(self.publisher.subscribe, node),
            )
        self.tasks = [asyncio.create_task(session.serve()) for session in sessions.values()]
        self.tasks.append(asyncio.create_task(self.fanout.run()))

    async def wait(self, seconds: float = 2 * DELAY_S) -> None:
        self.publisher.applied()
        self.fanout.mark(self.wires)
        await asyncio.sleep(seconds)

    def place(self, name: str, node: str = "a0", address: str = "", **fields: Any) -> None:
        self.world.submit(job(name, **fields))
        self.world.plan(self.world.at(f"default/{name}.0", node))
        if address:
            self.world.report(f"default/{name}.0", "running", address=address)

    def batches(self, node: str = LAST) -> list[CatalogBatch]:
        return [message for message in self.wires[node].sent if isinstance(message, CatalogBatch)]

    def catalog(self, node: str = LAST) -> Catalog:
        received = NodeCatalog()
        for batch in self.batches(node):
            received.on_committed(batch)
        return received.current
