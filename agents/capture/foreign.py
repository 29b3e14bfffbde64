"""Recognize the addresses of other namespaces, so that packets with them stay on the node. No I/O."""

from __future__ import annotations

import math
import socket
from collections.abc import Iterable

from agents.network.policy import LocalWorkload
from scheduler.model.networking.catalog import Catalog


class ForeignAddresses:
    """The workloads and services outside `namespace`, as far as `node` knows them. Its catalog may be stale."""

    def __init__(self, namespace: str, node: str) -> None:
        self._namespace = namespace
        self._node = node
        self._local: dict[str, tuple[int, float]] = {}
        """When each address was last foreign. A packet may wait in the ring while its address is reassigned."""
        self._remote: set[str] = set()
        self._catalog_version: tuple[int, int] | None = None

    def follow_workloads(self, workloads: Iterable[LocalWorkload], at_us: int) -> None:
        """Take the node's workloads, before a new one starts."""
        for workload in workloads:
            since_us, until_us = self._local.get(workload.address, (0, 0))
            if workload.namespace == self._namespace:
                self._local[workload.address] = since_us, min(until_us, at_us)
            elif until_us != math.inf:
                self._local[workload.address] = at_us, math.inf

    def follow_catalog(self, catalog: Catalog) -> None:
        """Take the services, and the workloads of other nodes."""
        if self._catalog_version == (catalog.generation, catalog.index):
            return
        self._catalog_version = catalog.generation, catalog.index
        own: set[str] = set()
        foreign = {service.address for service in catalog.services.values() if service.namespace != self._namespace}
        for job, endpoints in catalog.endpoints.items():
            addresses = own if job.startswith(f"{self._namespace}/") else foreign
            for endpoint in endpoints.values():
                if endpoint.is_bridged and endpoint.node != self._node:
                    addresses.add(endpoint.address)
        self._remote = foreign - own

    def find(self, packed_address: bytes, at_us: int) -> str:
        """Return the address as text if it was foreign at this time, or else ""."""
        address = socket.inet_ntoa(packed_address)
        since_us, until_us = self._local.get(address, (0, 0))
        return address if since_us <= at_us < until_us or address in self._remote else ""
