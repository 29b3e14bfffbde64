"""What the agent needs from the node's network. The simulator has its own implementation."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from agents.hooks import Hook
from agents.network.addresses import AddressPool
from scheduler.model.agent_protocol import Key, ProbeReply, ProbeRequest
from scheduler.model.catalog import CatalogUpdate


class WorkloadNetwork(Hook, Protocol):
    """See `manager.NodeNetwork`."""

    addresses: AddressPool

    @property
    def has_bridge(self) -> bool: ...
    @property
    def problems(self) -> list[str]: ...
    async def attach(self, bridge_error: str) -> None: ...
    async def run(self) -> None: ...
    async def freeze(self) -> None: ...
    def on_catalog(self, update: CatalogUpdate) -> None: ...
    def on_provisional_catalog(self, update: CatalogUpdate) -> None: ...
    async def probe(self, request: ProbeRequest) -> ProbeReply:
        """Test the path to other nodes."""

    def drop_provisional_catalog(self) -> None: ...
    def retain(self, live: Collection[Key]) -> None: ...
