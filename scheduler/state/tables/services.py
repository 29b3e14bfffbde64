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

from scheduler.engine.rules.resources import port_key
from scheduler.model.catalog import DYNAMIC_PORTS, SERVICE_RANGE, ServiceSpec
from scheduler.state.pages import NamedRows, Section, Value
from scheduler.state.results import Change
from scheduler.state.tables.nodes import NodeTable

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
    """The virtual IPs of the job's allocations, in order of their ordinals. Each block at least doubles the total."""
    has_job: bool = False
    """Whether a job of this name has had ports and is not yet garbage collected."""
    spec: ServiceSpec | None = None

    @property
    def size(self) -> int:
        """How many allocations have a virtual IP."""
        return sum(count for _, count in self.blocks)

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

    def __init__(self) -> None:
        self.named: NamedRows[ServiceRow] = NamedRows(ServiceRow, lambda row: row.id)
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

    def grown(self, name: str, allocations: int) -> ServiceRow | None:
        """Return the row with enough virtual IPs for the service and `allocations`, or None if too few are free.

        Nothing changes until the row is `put`.
        """
        row = self.named.get(name) or ServiceRow(name)
        missing = allocations - row.size
        more, own = max(missing, row.size) if missing > 0 else 0, int(not row.address)
        if not own + more:
            return row
        first = self.find_block(own + more)
        if first is None:
            return None
        return replace(
            row, address=row.address or first, blocks=(*row.blocks, (first + own, more)) if more else row.blocks
        )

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
        self._index_spec(row.id, row.spec)
        self.changed[row.id] = None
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

        The first block is the service's. Returns the `address` trace events.
        """
        row, cursor = self.named.get(job) or ServiceRow(job), self._cursor
        have = _blocks(row)
        if len(blocks) <= len(have) or blocks[: len(have)] != have or blocks[0][1] != 1:
            return []
        taken = sorted([*self._taken, *blocks[len(have) :], (0, 1), (ADDRESSES, 1)])
        if taken[-1] != (ADDRESSES, 1) or any(not a[1] or sum(a) > b[0] for a, b in pairwise(taken)):
            return []
        changes = self.put(replace(row, address=blocks[0][0], blocks=blocks[1:], has_job=True), index)
        self._cursor = cursor
        return changes

    def release_job(self, job: str, index: int) -> list[Change]:
        """Free the virtual IPs of a job that is garbage collected."""
        row = self.named.get(job)
        return [] if row is None else self.put(replace(row, has_job=False, blocks=()), index)

    def _index_spec(self, name: str, spec: ServiceSpec | None) -> None:
        if (old := self.specs.pop(name, None)) is not None:
            for key in old.node_ports():
                self.node_ports.pop(key, None)
        if spec is not None:
            self.specs[name] = spec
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

    def __init__(self, nodes: NodeTable) -> None:
        self._nodes = nodes
        self.cursors: NamedRows[tuple[str, int]] = NamedRows(tuple[str, int], lambda row: row[0])
        """(node address, the last port assigned there)."""

    def has_room(self, slot: int, count: int) -> bool:
        """Return whether the node's address has `count` free ports, in O(1)."""
        return self._nodes.dynamic_held[self._nodes.entries[slot].address] + count <= len(DYNAMIC_PORTS)

    def exhausted(self, count: int) -> list[int]:
        """Return the slots of the nodes that have fewer than `count` free ports."""
        if not count or max(self._nodes.dynamic_held.values(), default=0) + count <= len(DYNAMIC_PORTS):
            return []
        return [slot for slot in self._nodes.slot_of.values() if not self.has_room(slot, count)]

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
