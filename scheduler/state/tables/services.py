"""Services, virtual IPs and dynamic host ports.

Both allocators continue after the last value that they handed out, so a freed value is reused as late as possible.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Network
from itertools import chain
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.resources import Amounts, port_key
from scheduler.model.networking.catalog import DYNAMIC_PORTS, SERVICE_RANGE, ServiceSpec
from scheduler.model.shares import namespace_of
from scheduler.state.pages import NamedRows, Section, Value
from scheduler.state.results import Change
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.selections import Selections
from scheduler.state.tables.usage import ChargedRows, LimitUsage, encoded_bytes

_RANGE: Final = IPv4Network(SERVICE_RANGE)
ADDRESSES: Final = _RANGE.num_addresses - 1
"""Virtual IPs are stored as offsets into the range, from 1 up to but excluding this.

The limits on jobs and services are far lower, so the range cannot run out.
"""


class ServiceRow(Struct, frozen=True, array_like=True):
    """The virtual IP of one ``namespace/name``. A job and a service of the same name share the row."""

    id: str
    address: int = 0
    """The service's virtual IP."""
    has_job: bool = False
    """Whether a job of this name has had ports and is not yet garbage collected."""
    spec: ServiceSpec | None = None

    def charge(self) -> tuple[str, Amounts]:
        """Return the namespace, and what the row counts against the limits."""
        charge: Amounts = {}
        if self.spec is not None:
            charge = {
                "services": 1,
                "service-bytes": encoded_bytes(self.spec),
                "service-ports": len(self.spec.ports),
                "node-ports": len(self.spec.node_ports()),
            }
        return namespace_of(self.id), charge


def format_address(offset: int) -> str:
    """Return the virtual IP at an offset into the service range."""
    return str(_RANGE.network_address + offset)


class ServiceTable:
    """Selector services, and the virtual IPs of all services."""

    def __init__(self, usage: LimitUsage, selections: Selections) -> None:
        self._selections = selections
        self.named: ChargedRows[ServiceRow] = ChargedRows(ServiceRow, lambda row: row.id, usage, ServiceRow.charge)
        self.specs: dict[str, ServiceSpec] = {}
        """The selector services by ID."""
        self.node_ports: dict[tuple[int, str], str] = {}
        """(node port, protocol) -> service ID."""
        self.changed: dict[str, None] = {}
        """IDs of the rows that changed since the catalog was last updated."""
        self._taken: dict[int, None] = {}
        self._cursor = 1

    def with_address(self, name: str) -> ServiceRow:
        """Return the row of a name, with a free virtual IP if it has none. Nothing changes until the row is `put`."""
        return self.named.get(name) or ServiceRow(name, self.next_free())

    def next_free(self) -> int:
        """Return the offset of the first free virtual IP from the cursor on."""
        offsets = chain(range(self._cursor, ADDRESSES), range(1, self._cursor))
        return next(offset for offset in offsets if offset not in self._taken)

    def put(self, row: ServiceRow, index: int) -> list[Change]:
        """Store a row, or remove it if it has neither a job nor a service. Returns the `address` trace events."""
        old = self.named.get(row.id) or ServiceRow(row.id)
        if row == old:
            return []
        if row.has_job or row.spec is not None:
            self.named.put(row)
        else:
            row = ServiceRow(row.id)
            self.named.remove(row.id)
        if row.spec != old.spec:
            self._index_spec(row.id, row.spec)
        self.changed[row.id] = None
        if row.address == old.address:
            return []
        if row.address:
            self._taken[row.address] = None
            self._cursor = row.address + 1
        else:
            self._taken.pop(old.address, None)
        do, address = "assign" if row.address else "free", format_address(row.address or old.address)
        return [("address", {"do": do, "index": index, "owner": row.id, "address": address})]

    def continue_at(self, offset: int) -> None:
        """Hand out the next virtual IPs from this offset on."""
        self._cursor = offset

    def claim(self, job: str, offset: int, index: int) -> list[Change]:
        """Give a job the virtual IP that it had provisionally, if it has none and that one is free.

        Returns the `address` trace events.
        """
        if job in self.named or not 0 < offset < ADDRESSES or offset in self._taken:
            return []
        cursor = self._cursor
        changes = self.put(ServiceRow(job, offset, has_job=True), index)
        self._cursor = cursor
        return changes

    def release_job(self, job: str, index: int) -> list[Change]:
        """Free the virtual IP of a job that is garbage collected."""
        row = self.named.get(job)
        return [] if row is None else self.put(replace(row, has_job=False), index)

    def _index_spec(self, name: str, spec: ServiceSpec | None) -> None:
        if (old := self.specs.pop(name, None)) is not None:
            self._selections.remove_service(name, old)
            for key in old.node_ports():
                self.node_ports.pop(key, None)
        if spec is not None:
            self.specs[name] = spec
            self._selections.put_service(name, spec)
            self.node_ports.update(dict.fromkeys(spec.node_ports(), name))

    def rebuild(self) -> None:
        """Rebuild the derived data after loading."""
        self.named.rebuild()
        self._taken = {row.address: None for row in self.named}
        for row in self.named:
            self._index_spec(row.id, row.spec)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        cursor: Value[int] = Value(int, lambda: self._cursor, lambda value: setattr(self, "_cursor", value))
        return {"services/rows": self.named.rows, "services/cursor": cursor}


class DynamicPorts:
    """Assigns dynamic host ports. Nodes with the same address share one range, because they share a machine."""

    def __init__(self, nodes: NodeTable, namespaces: NamespaceTable) -> None:
        self._nodes = nodes
        self._namespaces = namespaces
        self.cursors: NamedRows[tuple[str, int]] = NamedRows(tuple[str, int], lambda row: row[0])
        """(node address, the last port assigned there)."""

    def has_room(self, slot: int, namespace: str, count: int) -> bool:
        """Return whether the node's address has `count` free ports within the namespace's share, in O(1)."""
        address = self._nodes.entries[slot].address
        is_free = self._nodes.dynamic_held[address] + count <= len(DYNAMIC_PORTS)
        return is_free and self.held_by(namespace).get(address, 0) + count <= self.share(namespace)

    def share(self, namespace: str) -> int:
        """Return how many ports the namespace may hold on one address."""
        return self._namespaces.share(namespace, "host-ports")

    def held_by(self, namespace: str) -> Mapping[str, int]:
        """Return how many ports the namespace holds, by node address."""
        return self._nodes.dynamic_held_by.get(namespace, {})

    def exhausted(self, namespace: str, count: int) -> list[int]:
        """Return the slots of the nodes on which the namespace cannot get `count` more ports."""
        if not count:
            return []
        is_free = max(self._nodes.dynamic_held.values(), default=0) + count <= len(DYNAMIC_PORTS)
        if is_free and max(self.held_by(namespace).values(), default=0) + count <= self.share(namespace):
            return []
        return [slot for slot in self._nodes.slot_of.values() if not self.has_room(slot, namespace, count)]

    def find(self, slot: int, count: int, seed: int = 0) -> list[int]:
        """Return the node's next `count` free ports, or fewer if it has no more.

        `seed` picks an address's first port, so that two clusters on one machine are unlikely to collide.
        """
        address = self._nodes.entries[slot].address
        _, last = self.cursors.get(address) or (address, seed)
        found: list[int] = []
        for step in range(1, len(DYNAMIC_PORTS) + 1):
            port = DYNAMIC_PORTS[(last + step - DYNAMIC_PORTS.start) % len(DYNAMIC_PORTS)]
            if len(found) == count:
                break
            if not self.is_taken(slot, port):
                found.append(port)
        return found

    def is_taken(self, slot: int, port: int) -> bool:
        """Return whether a live attempt holds a dynamic port on this node, or on another one with its address."""
        entries, holders = self._nodes.entries, self._nodes.port_holders
        address = entries[slot].address
        tcp, udp = holders.get(port_key(port, "TCP"), ()), holders.get(port_key(port, "UDP"), ())
        if not self._nodes.shares_dynamic_ports(slot):  # every node of the cluster may hold the same number
            return slot in tcp or slot in udp
        return any(entries[other].address == address for other in (*tcp, *udp))

    def take(self, slot: int, count: int, seed: int) -> list[int]:
        """Return the ports that `find` picks, and continue after them. The caller has checked that enough are free."""
        ports = self.find(slot, count, seed)
        self.cursors.put((self._nodes.entries[slot].address, ports[-1]))
        return ports

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"ports/cursors": self.cursors.rows}
