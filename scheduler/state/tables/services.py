"""Services, virtual IPs and dynamic host ports.

Both allocators continue after the last value that they handed out, so a freed value is reused as late as possible.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Mapping
from copy import copy
from ipaddress import IPv4Network
from itertools import pairwise
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.resources import Amounts, port_key
from scheduler.model.catalog import DYNAMIC_PORTS, SERVICE_RANGE, ServiceSpec
from scheduler.state.pages import NamedRows, Section, Value
from scheduler.state.results import Change
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.selections import Selections
from scheduler.state.tables.usage import ChargedRows, LimitUsage, encoded_bytes, namespace_of

_RANGE: Final = IPv4Network(SERVICE_RANGE)
ADDRESSES: Final = _RANGE.num_addresses - 1
"""Virtual IPs are stored as offsets into the range, from 1 up to but excluding this."""

Block = tuple[int, int]
"""Consecutive virtual IPs: (first offset, count)."""


class ServiceRow(Struct, frozen=True, array_like=True):
    """The virtual IPs of one ``namespace/name``. A job and a service of the same name share the row."""

    id: str
    address: int = 0
    """The service's virtual IP."""
    blocks: tuple[Block, ...] = ()
    """The virtual IPs of the job's allocations, in order of their ordinals. Each growth at least doubles the total."""
    has_job: bool = False
    """Whether a job of this name has had ports and is not yet garbage collected."""
    spec: ServiceSpec | None = None

    @property
    def size(self) -> int:
        """How many allocations have a virtual IP."""
        return sum(count for _, count in self.blocks)

    def charge(self) -> tuple[str, Amounts]:
        """Return the namespace, and what the row counts against the limits."""
        charge = {"virtual-ips": self.size + bool(self.address)}
        if self.spec is not None:
            charge |= {
                "services": 1,
                "service-bytes": encoded_bytes(self.spec),
                "service-ports": len(self.spec.ports),
                "node-ports": len(self.spec.node_ports()),
            }
        return namespace_of(self.id), charge

    def address_of(self, ordinal: int) -> str:
        """Return an allocation's virtual IP, or "" if it has none."""
        for first, count in self.blocks:
            if ordinal < count:
                return format_address(first + ordinal)
            ordinal -= count
        return ""


def format_address(offset: int) -> str:
    """Return the virtual IP at an offset into the service range."""
    return str(_RANGE.network_address + offset)


class ServiceTable:
    """Selector services, and the virtual IPs of services and allocations."""

    def __init__(self, usage: LimitUsage, selections: Selections) -> None:
        self._selections = selections
        self.named: ChargedRows[ServiceRow] = ChargedRows(ServiceRow, lambda row: row.id, usage, ServiceRow.charge)
        self.specs: dict[str, ServiceSpec] = {}
        """The selector services by ID."""
        self.node_ports: dict[tuple[int, str], str] = {}
        """(node port, protocol) -> service ID."""
        self.changed: dict[str, None] = {}
        """IDs of the rows that changed since the catalog was last updated."""
        self._taken: list[Block] = []
        """Sorted."""
        self._cursor = 1

    def address_of(self, job: str, ordinal: int) -> str:
        """Return an allocation's virtual IP, or "" if it has none."""
        row = self.named.get(job)
        return "" if row is None else row.address_of(ordinal)

    def missing(self, name: str, allocations: int) -> int:
        """Return how many virtual IPs `grown` adds."""
        row = self.named.get(name) or ServiceRow(name)
        lacking = allocations - row.size
        return (max(lacking, row.size) if lacking > 0 else 0) + (not row.address)

    def grown(self, name: str, allocations: int) -> ServiceRow | None:
        """Return the row with enough virtual IPs for the service and `allocations`, or None if too few are free.

        Nothing changes until the row is `put`.
        """
        row = self.named.get(name) or ServiceRow(name)
        if not (count := self.missing(name, allocations)):
            return row
        first = self.find_block(count)
        blocks = self._find_scattered(count) if first is None else [(first, count)]
        if not blocks:
            return None
        if not row.address:
            first, length = blocks[0]
            row, blocks[0] = replace(row, address=first), (first + 1, length - 1)
        return replace(row, blocks=(*row.blocks, *(block for block in blocks if block[1])))

    def _find_scattered(self, count: int) -> list[Block]:
        """Return the first free blocks that add up to `count`, or none if too few addresses are free.

        Without this, a namespace could block every large job with a few addresses that are spread over the range.
        """
        found = []
        for before, after in pairwise([(0, 1), *self._taken, (ADDRESSES, 0)]):
            if length := min(count, after[0] - sum(before)):
                found.append((sum(before), length))
                count -= length
            if not count:
                return found
        return []

    def first_without_room(self, allocations: Mapping[str, int]) -> str:
        """Return the first name that could not be `grown` after those before it, or "". Nothing changes."""
        trial = copy(self)
        for name, count in allocations.items():
            if (row := trial.grown(name, count)) is None:
                return name
            held = _blocks(self.named.get(name) or ServiceRow(name))
            if len(allocations) > 1 and (taken := [block for block in _blocks(row) if block not in held]):
                trial._taken, trial._cursor = sorted([*trial._taken, *taken]), sum(taken[-1])
        return ""

    def find_block(self, count: int) -> int | None:
        """Return the first offset of `count` consecutive free addresses, or None."""
        for first in (self._cursor, 1):
            for position in range(max(0, bisect_left(self._taken, (first, 0)) - 1), len(self._taken)):
                start, length = self._taken[position]
                if first + count <= start:
                    break
                first = max(first, start + length)
            if first + count <= ADDRESSES:
                return first
        return None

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
        if row.has_job != old.has_job:
            self.changed |= self._selections.services_of.get(row.id, {})
        before, after = _blocks(old), _blocks(row)
        freed, taken = [b for b in before if b not in after], [b for b in after if b not in before]
        for block in freed:
            del self._taken[bisect_left(self._taken, block)]
        for block in taken:
            insort(self._taken, block)
            self._cursor = sum(block)
        return [
            ("address", {"do": do, "index": index, "owner": row.id, "first": format_address(first), "count": count})
            for do, blocks in (("free", freed), ("assign", taken))
            for first, count in blocks
        ]

    def continue_at(self, offset: int) -> None:
        """Hand out the next virtual IPs from this offset on."""
        self._cursor = offset

    def claim(self, job: str, blocks: tuple[Block, ...], index: int) -> list[Change]:
        """Give a job the virtual IPs that it had provisionally, if they extend those that it has and are free.

        They must also fit in its namespace's share. The first block is the service's.
        Returns the `address` trace events.
        """
        row, cursor = self.named.get(job) or ServiceRow(job), self._cursor
        have = _blocks(row)
        if len(blocks) <= len(have) or blocks[: len(have)] != have or blocks[0][1] != 1:
            return []
        taken = sorted([*self._taken, *blocks[len(have) :], (0, 1), (ADDRESSES, 1)])
        if taken[-1] != (ADDRESSES, 1) or any(not a[1] or sum(a) > b[0] for a, b in pairwise(taken)):
            return []
        claimed = replace(row, address=blocks[0][0], blocks=blocks[1:], has_job=True)
        changes = [] if self.named.excess(claimed) else self.put(claimed, index)
        self._cursor = cursor
        return changes

    def release_job(self, job: str, index: int) -> list[Change]:
        """Free the virtual IPs of a job that is garbage collected."""
        row = self.named.get(job)
        return [] if row is None else self.put(replace(row, has_job=False, blocks=()), index)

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
        self._taken = sorted(block for row in self.named for block in _blocks(row))
        for row in self.named:
            self._index_spec(row.id, row.spec)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        cursor: Value[int] = Value(int, lambda: self._cursor, lambda value: setattr(self, "_cursor", value))
        return {"services/rows": self.named.rows, "services/cursor": cursor}


def _blocks(row: ServiceRow) -> tuple[Block, ...]:
    return ((row.address, 1), *row.blocks) if row.address else ()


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
        """Return whether a live attempt holds the port on this node, or on another one with its address."""
        entries, holders = self._nodes.entries, self._nodes.port_holders
        address = entries[slot].address
        keys = port_key(port, "TCP"), port_key(port, "UDP")
        return any(entries[other].address == address for key in keys for other in holders.get(key, ()))

    def take(self, slot: int, count: int, seed: int) -> list[int]:
        """Return the ports that `find` picks, and continue after them. The caller has checked that enough are free."""
        ports = self.find(slot, count, seed)
        self.cursors.put((self._nodes.entries[slot].address, ports[-1]))
        return ports

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"ports/cursors": self.cursors.rows}
