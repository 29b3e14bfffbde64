"""Mutations of the service catalog."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from scheduler.model.networking.catalog import Endpoint, Service
from scheduler.state.catalog import CatalogFeed
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.services import format_address
from scheduler.state.urgency import ReuseGuard

_endpoint, _service = CatalogFeed._endpoint, CatalogFeed._service


def ready_once_started(self: CatalogFeed, store: StateStore, slot: int, row: int) -> Endpoint | None:
    """`unready-endpoint-published`: publish an attempt as ready from its start until its stop order."""
    endpoint = _endpoint(self, store, slot, row)
    if endpoint is None or endpoint.terminating:
        return endpoint
    return replace(endpoint, ready=store.attempts.started_ms[row] > 0)


def last_known_despite_fence(self: AttemptTable, row: int) -> bool:
    """`fenced-endpoint-last-known`: fall back to a lost node's attempts even if they stop with its lease."""
    return self.lost_index[row] > 0 and not self.stop_index[row] and self.ready_ms[row] > 0


def ignore_change(self: NodeTable, slot: int, row: int) -> None:
    """`ended-endpoint-kept`: do not tell the catalog that a single attempt has changed or ended."""


def reuse_never_near(self: ReuseGuard, store: StateStore, slot: int, rows: Collection[int]) -> bool:
    """`reused-address-not-urgent`: leave the end of an endpoint to the next batch, even if its address is reused."""
    return False


def virtual_ip_by_position(self: CatalogFeed, store: StateStore, name: str) -> Service | None:
    """`virtual-ip-not-from-state`: number the services in the order in which this replica lists them."""
    service = _service(self, store, name)
    if service is None or not service.address:
        return service
    return replace(service, address=format_address(len(self.catalog.services) + 1))
