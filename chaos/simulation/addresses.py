"""The addresses of simulated workloads. Agents choose them with the production pool; no packets are simulated."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from typing import Any

from agents.network.addresses import AddressPool
from agents.network.overlay import NodeCatalog
from agents.network.subscription import Subscription
from agents.prestart.hooks import Launch
from agents.sandboxer.linux.network import NetworkAttachment, VethConfig
from agents.sandboxer.messages import Spec
from cluster.telemetry.trace import Tracer
from scheduler.engine.rules.resources import format_port, port_key
from scheduler.model.agent_protocol import Key, ProbeReply, ProbeRequest
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint
from scheduler.model.networking.catalog_stream import CatalogPage


@dataclass
class NetworkFiles:
    """The addresses that an agent saves for its successor. It survives a reboot, but not a wipe."""

    catalogs: NodeCatalog = field(default_factory=NodeCatalog)
    address_history: list[tuple[str, str]] = field(default_factory=list)


class CatalogTracer:
    """Trace the catalogs of one agent process. It compares whole catalogs, so it does not trust the deltas."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        self._endpoints: dict[Key, Endpoint] = {}
        self._services: dict[str, str] = {}

    def trace(self, catalog: Catalog, subscription: Subscription) -> None:
        """Emit a `catalog` event with the differences from the previous one."""
        endpoints = {key: endpoint for of_job in catalog.endpoints.values() for key, endpoint in of_job.items()}
        services = {name: service.address for name, service in catalog.services.items()}
        addresses = dict.fromkeys(self._services, "") | services
        followed = list(subscription.topics) if subscription.is_confirmed else []
        self._tracer.emit(
            "catalog",
            generation=catalog.generation,
            index=catalog.index,
            endpoints=[_row(endpoint) for key, endpoint in endpoints.items() if endpoint != self._endpoints.get(key)],
            gone_endpoints=[key for key in self._endpoints if key not in endpoints],
            services=[(name, address) for name, address in addresses.items() if address != self._services.get(name)],
            followed=followed if catalog.is_partial else None,
        )
        self._endpoints, self._services = endpoints, services


def _row(endpoint: Endpoint) -> tuple[str, int, str, str, str, str]:
    ports = sorted(str(format_port(port_key(port.host_port, port.protocol))) for port in endpoint.ports)
    state = "ready" if endpoint.ready else "terminating" if endpoint.terminating else "unready"
    if endpoint.last_known and not endpoint.restarting:  # the trace has what the replicas published
        state = "last-known"
    return endpoint.allocation, endpoint.epoch, endpoint.node, endpoint.address, ",".join(ports), state


class SimNodeNetwork:
    """The agent's side: `NodeNetwork` without routes, firewall rules and DNS."""

    has_bridge = True

    def __init__(self, node: str, files: NetworkFiles, tracer: Tracer) -> None:
        self._catalog_tracer = CatalogTracer(tracer)
        self.addresses = AddressPool(files.address_history)
        self.subscription = Subscription()
        self.problems: list[str] = []
        self._node = node
        self._files = files
        self._catalogs = files.catalogs = NodeCatalog(files.catalogs.committed.full(), files.catalogs.overlay)

    @property
    def catalog_position(self) -> tuple[int, int]:
        """See `NodeCatalog.position`."""
        return self._catalogs.position

    @property
    def network_digest(self) -> int:
        """See `AgentHello.network_digest`."""
        return self._catalogs.network_digest

    async def attach(self, bridge_error: str) -> None:
        """Use the subnet of the saved catalog, so that provisional work can start without a quorum."""
        self._follow_subnet()

    async def run(self) -> None:
        """Do nothing: changes apply at once."""

    async def freeze(self) -> None:
        """Do nothing."""

    def set_address(self, address: str) -> None:
        """Do nothing: there is no tunnel."""

    def on_catalog(self, update: CatalogPage) -> None:
        """Take a page of a catalog update. Raises CatalogGap."""
        if self._catalogs.on_committed(update, self.subscription):
            self._catalog_tracer.trace(self._catalogs.committed, self.subscription)
        self._follow_subnet()

    def on_provisional_catalog(self, update: CatalogUpdate) -> None:
        """Take a page of a fork's overlay."""
        self._catalogs.on_provisional(update)

    async def probe(self, request: ProbeRequest) -> ProbeReply:
        """Refuse: no packets flow between simulated workloads."""
        return ProbeReply(request.id, failure="the simulator has no workload traffic")

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Note that the node has lost or regained the quorum."""
        self._catalogs.set_cut_off(is_cut_off)

    def drop_provisional_catalog(self) -> None:
        """Forget the rest of a fork's overlay."""
        self._catalogs.drop_overlay()

    async def prestart(self, launch: Launch) -> None:
        """Save the address that the pool has just chosen. A job's second allocation looks its peers up."""
        if launch.assignment.ports and launch.assignment.allocation.endswith(".1"):
            self.subscription.use([launch.assignment.allocation.rpartition(".")[0]])
        if self._catalogs.current.is_partial:  # following only the latest job makes jobs leave the catalog too
            self.subscription.require([launch.assignment.allocation.rpartition(".")[0]])
        self._files.address_history = self.addresses.history()

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        self.retain(live)

    def retain(self, live: Collection[Key]) -> None:
        """Release the addresses of all attempts except `live`."""
        self.addresses.retain(live)
        self._files.address_history = self.addresses.history()

    def _follow_subnet(self) -> None:
        own = self._catalogs.current.nodes.get(self._node)
        if own is not None and own.subnet != str(self.addresses.subnet):
            self.addresses.set_subnet(IPv4Network(own.subnet))


class SimBridge:
    """The sandboxer's side. Unlike the real one it accepts an address that is in use, so that a checker sees it."""

    def __init__(self) -> None:
        self._addresses: dict[str, str] = {}

    def connect(self, name: str, spec: Spec) -> NetworkAttachment:
        """Give an attempt the address that the agent has chosen, or else the host's network."""
        if not spec.address:
            return NetworkAttachment(own_namespace=False)
        self._addresses[name] = spec.address
        return NetworkAttachment(True, VethConfig(name, spec.address, spec.gateway, spec.mtu))

    def address(self, name: str) -> str:
        """Return an attempt's address, or ""."""
        return self._addresses.get(name, "")

    def disconnect(self, name: str) -> None:
        """Release an attempt's address."""
        self._addresses.pop(name, None)

    def adopt(self, name: str, record: dict[str, Any]) -> None:
        """Restore the address of an adopted attempt."""
        self._addresses[name] = record["ip"]

    def remove_stale(self) -> None:
        """Do nothing."""
