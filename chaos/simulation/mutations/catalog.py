"""Mutations of the service catalog."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from chaos.simulation.mutations.registry import mutation
from scheduler.model.networking.catalog import Endpoint, Service
from scheduler.state.catalog.feed import CatalogFeed
from scheduler.state.catalog.parts import Delta
from scheduler.state.catalog.urgency import ReuseGuard
from scheduler.state.catalog.views import View, Views
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.services import format_address

_endpoint, _service = CatalogFeed._endpoint, CatalogFeed._service
_read_names = Views._read_names


@mutation(
    "unready-endpoint-published",
    replaces="scheduler.state.catalog.feed:CatalogFeed._endpoint",
    checker="published-endpoints",
    lesson="a process that has started cannot serve traffic until it passes its readiness probe",
)
def ready_once_started(self: CatalogFeed, store: StateStore, slot: int, row: int) -> Endpoint | None:
    """Publish an attempt as ready from its start until its stop order."""
    endpoint = _endpoint(self, store, slot, row)
    if endpoint is None or endpoint.terminating:
        return endpoint
    return replace(endpoint, ready=store.attempts.started_ms[row] > 0)


@mutation(
    "fenced-endpoint-last-known",
    replaces="scheduler.state.tables.allocations:AttemptTable.is_last_known",
    checker="fenced-never-last-known",
    lesson="a fenced workload must get no traffic once its node's lease has expired",
)
def last_known_despite_fence(self: AttemptTable, row: int) -> bool:
    """Fall back to a lost node's attempts even if they stop with its lease."""
    return self.lost_index[row] > 0 and not self.stop_index[row] and self.ready_ms[row] > 0


@mutation(
    "ended-endpoint-kept",
    replaces="scheduler.state.tables.nodes:NodeTable.touch_endpoint",
    checker="published-endpoints",
    lesson="the address of an attempt that has ended may soon belong to another workload",
)
def ignore_change(self: NodeTable, slot: int, row: int) -> None:
    """Do not tell the catalog that a single attempt has changed or ended."""


@mutation(
    "reused-address-not-urgent",
    replaces="scheduler.state.catalog.urgency:ReuseGuard.is_reuse_near",
    checker="reused-address-withdrawn",
    lesson="a node that waits for the next batch would take the address's new owner for the previous one",
)
def reuse_never_near(self: ReuseGuard, store: StateStore, slot: int, rows: Collection[int]) -> bool:
    """Leave the end of an endpoint to the next batch, even if its address is reused."""
    return False


@mutation(
    "partial-catalog-not-withdrawn",
    replaces="scheduler.state.catalog.views:Views._read_names",
    checker="published-endpoints",
    lesson="a node that no longer hears of a job must forget its addresses, because other jobs will get them",
)
def withdraw_nothing(self: Views, view: View, topics: dict[str, None], withdrawn: list[str]) -> list[Delta]:
    """Let a node keep the entries of a name that has left its view."""
    return _read_names(self, view, topics, [])


@mutation(
    "virtual-ip-not-from-state",
    replaces="scheduler.state.catalog.feed:CatalogFeed._service",
    checker="published-services",
    lesson="nodes get their catalogs from different replicas, so only the log can assign virtual IPs",
)
def virtual_ip_by_position(self: CatalogFeed, store: StateStore, name: str) -> Service | None:
    """Number the services in the order in which this replica lists them."""
    service = _service(self, store, name)
    if service is None or not service.address:
        return service
    return replace(service, address=format_address(len(self.catalog.services) + 1))
