"""The node table and node pools: registrations, capacity, usage, labels, taints and stop records.

A node keeps its slot forever, even after removal, because ended attempts refer to it. Usage counts every attempt whose
exit has not been reported. Capacity may shrink below usage, which only prevents new placements.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Collection, Hashable, Iterable, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final, TypeVar

import numpy as np
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from scheduler.engine.capacity import NodeCapacities, UsageByPriority
from scheduler.engine.rules.cpus import CpuCapacity
from scheduler.engine.rules.gpus import GpuCapacity
from scheduler.engine.rules.numa import Layout
from scheduler.engine.rules.resources import port_number
from scheduler.engine.rules.selectors import Mask, Topology
from scheduler.model.commands import RemovePool, SetPool
from scheduler.model.features.rebalancing import NO_REBALANCING, RebalancePolicy
from scheduler.model.limits import POOLS_MAX
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.networking.network import ClusterNetwork, address_text
from scheduler.model.resources import EXTENDED_FROM, NO_OVERCOMMIT, Overcommit, amounts_of, vector
from scheduler.model.types import (
    ALL_POOLS,
    CPU_POLICY_LABEL,
    DEFAULT_POOL,
    GPU_LABEL,
    NO_CPUS,
    NO_GPUS,
    NODE_LABEL,
    POOL_LABEL,
    TOPOLOGY_POLICY_LABEL,
    UNHEALTHY,
    Capacity,
    Cpus,
    Gpus,
    NodeState,
    Taint,
    TaintEffect,
)
from scheduler.state.pages import Column, NamedRows, Objects, Section, Table, Value
from scheduler.state.results import Change, PoolResult
from scheduler.state.tables.jobs import set_member

M = TypeVar("M", bound=Hashable)

_SIZES: Final = ("cpu", "memory", "pids", "storage")
"""Column names, in the order of `RESOURCES`."""
_USED: Final = tuple(f"used_{name}" for name in _SIZES)
_COLUMNS: Final = (*_SIZES, *_USED, "generation", "ready", "hash")
REGISTRATION: Final = -2
"""Stands for the node itself among the rows in `NodeTable.endpoints_changed`."""


class LabelTaintIndex:
    """Inverted indexes from labels, taints and cached images to node slots, derived from the registrations."""

    def __init__(self) -> None:
        self.labels: dict[tuple[str, str], dict[int, None]] = {}
        """(key, value) → slots."""
        self.taints: dict[Taint, dict[int, None]] = {}
        self.images: dict[str, dict[int, None]] = {}
        self._images_by_slot: dict[int, tuple[str, ...]] = {}
        self.changes = 0
        """Counts changes."""
        self._by_slot: dict[int, tuple[tuple[tuple[str, str], ...], tuple[Taint, ...]]] = {}

    def put(self, slot: int, node: Registration) -> None:
        """Replace the labels and taints of a node."""
        self._put(slot, tuple(node.all_labels().items()), node.all_taints())
        self._put_images(slot, node.images)

    def drop(self, slot: int) -> None:
        """Remove a node."""
        self._put(slot, (), ())
        self._put_images(slot, ())

    def _put_images(self, slot: int, images: tuple[str, ...]) -> None:
        old = self._images_by_slot.get(slot, ())
        if images != old:
            self._images_by_slot[slot] = images
            self.changes += 1
            _reindex(self.images, slot, old, images)

    def _put(self, slot: int, labels: tuple[tuple[str, str], ...], taints: tuple[Taint, ...]) -> None:
        old_labels, old_taints = self._by_slot.get(slot, ((), ()))
        if (labels, taints) == (old_labels, old_taints):
            return
        self._by_slot[slot] = (labels, taints)
        self.changes += 1
        _reindex(self.labels, slot, old_labels, labels)
        _reindex(self.taints, slot, old_taints, taints)


def _reindex(index: dict[M, dict[int, None]], slot: int, old: Iterable[M], new: Iterable[M]) -> None:
    for key in old:
        holders = index[key]
        del holders[slot]
        if not holders:
            del index[key]
    for key in new:
        index.setdefault(key, {})[slot] = None


def _count(counters: dict[M, dict[str, int]], outer: M, inner: str, change: int) -> None:
    """Change one count, and keep no zeros."""
    counter = counters.setdefault(outer, {})
    counter[inner] = counter.get(inner, 0) + change
    if not counter[inner]:
        del counter[inner]
    if not counter:
        del counters[outer]


class PoolRow(Struct, frozen=True, array_like=True):
    """A pool's replicated record."""

    pool: str
    overcommit: Overcommit = NO_OVERCOMMIT
    rebalance: RebalancePolicy = NO_REBALANCING


class PoolTable:
    """The settings of node pools. A pool without a row is neither overcommitted nor rebalanced."""

    def __init__(self) -> None:
        self.named: NamedRows[PoolRow] = NamedRows(PoolRow, lambda row: row.pool)

    def overcommit(self, pool: str) -> Overcommit:
        """Return a pool's overcommit factors."""
        row = self.named.get(pool)
        return NO_OVERCOMMIT if row is None else row.overcommit

    def row(self, pool: str) -> PoolRow:
        """Return a pool's settings, or the defaults."""
        return self.named.get(pool) or PoolRow(pool)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"pools/rows": self.named.rows}


def pool_exists(pools: PoolTable, nodes: NodeTable, pool: str) -> bool:
    """Return whether the pool is the default one, was created with SetPool or has nodes."""
    return pool == DEFAULT_POOL or pool in pools.named or bool(nodes.slots_in_pool(pool))


def set_pool(pools: PoolTable, nodes: NodeTable, index: int, command: SetPool) -> PoolResult:
    """Create a pool or change its settings. Running allocations are never stopped."""
    pool, before = command.pool, pools.named.get(command.pool)
    if before is None and len(pools.named) >= POOLS_MAX:
        return PoolResult(
            index=index,
            pool=pool,
            code="too-many-pools",
            message=f"{POOLS_MAX} pools are set",
            hint="remove unused pools; nodes can join a pool that has no settings",
        )
    basis = pools.overcommit(pool)
    overcommit = Overcommit(command.cpu_percent or basis.cpu_percent, command.memory_percent or basis.memory_percent)
    row = replace(pools.row(pool), overcommit=overcommit, rebalance=command.rebalance or pools.row(pool).rebalance)
    if row == before:
        return PoolResult(index=index, pool=pool, outcome="unchanged")
    pools.named.put(row)
    nodes.update_overcommit(pool)
    return PoolResult(index=index, pool=pool, outcome="set", changes=(_pool_event(index, row),))


def remove_pool(pools: PoolTable, nodes: NodeTable, index: int, command: RemovePool) -> PoolResult:
    """Remove a pool's settings. Its nodes and jobs stay."""
    pool = command.pool
    if pool not in pools.named:
        return PoolResult(index=index, pool=pool, outcome="unchanged")
    pools.named.remove(pool)
    nodes.update_overcommit(pool)
    return PoolResult(index=index, pool=pool, outcome="removed", changes=(_pool_event(index, PoolRow(pool)),))


def _pool_event(index: int, row: PoolRow) -> Change:
    cpu, memory = row.overcommit.cpu_percent, row.overcommit.memory_percent
    fields = {"index": index, "pool": row.pool, "cpu_percent": cpu, "memory_percent": memory}
    if (policy := row.rebalance).strategies:
        fields |= {
            "rebalance": list(policy.strategies),
            "max_moves": policy.max_moves,
            "cooldown_s": policy.cooldown_seconds,
        }
    return "pool", fields


StopKey = tuple[str, int]
"""(allocation, epoch)."""


class StopRecords:
    """Stop orders for workloads that run on a node but match no attempt in the state."""

    def __init__(self) -> None:
        self.pages: Objects[tuple[tuple[str, int, int], ...]] = Objects(tuple[tuple[str, int, int], ...])
        """By slot: (allocation, epoch, index)."""

    def of(self, slot: int) -> dict[StopKey, int]:
        """Return a node's records as key -> log index, oldest first."""
        return {(allocation, epoch): index for allocation, epoch, index in self.pages.get(slot, ())}

    def add(self, slot: int, keys: Iterable[StopKey], index: int) -> None:
        """Add records at `index`. Existing records keep their index."""
        records = self.of(slot)
        for key in keys:
            records.setdefault(key, index)
        self._put(slot, records)

    def drop(self, slot: int, key: StopKey) -> bool:
        """Remove a record, and return whether it existed."""
        records = self.of(slot)
        if records.pop(key, None) is None:
            return False
        self._put(slot, records)
        return True

    def clear(self, slot: int) -> None:
        """Remove all records of a node."""
        self.pages.discard(slot)

    def _put(self, slot: int, records: dict[StopKey, int]) -> None:
        if records:
            self.pages[slot] = tuple((*key, index) for key, index in records.items())
        else:
            self.pages.discard(slot)


DESCRIPTION_FIELDS = (
    "capacity",
    "isolation",
    "isolation_why",
    "address",
    "labels",
    "taints",
    "installation",
    "gpus",
    "cpus",
    "pool",
    "bridge",
)
"""The fields in which an agent describes its node. `AgentHello`, `RegisterNode` and `Registration` all have them."""


class Registration(Struct, frozen=True):
    """A node's replicated record. Its field names are part of the snapshot format."""

    node: str
    incarnation: str
    boot_id: str
    capacity: Capacity
    isolation: str
    isolation_why: str
    address: str
    state: NodeState
    generation: int
    registered_index: int
    labels: dict[str, str] = {}
    """From the agent's configuration."""
    taints: tuple[Taint, ...] = ()
    given_labels: dict[str, str] = {}
    """Set by an operator. They survive registrations and override the agent's."""
    given_taints: tuple[Taint, ...] = ()
    installation: str = ""
    """The random id of the agent's data directory. Two directories never act as one node at the same time."""
    lost_index: int = 0
    """The log index at which the node was declared lost, or 0."""
    gpus: Gpus = NO_GPUS
    settled: bool = True
    """False while the previous incarnation's lease may be valid, or lost nodes are awaited. It gets no work then."""
    pool: str = DEFAULT_POOL
    tainted_ms: dict[str, int] | UnsetType = UNSET
    """When each NoExecute taint was added, in Unix milliseconds, keyed by the formatted taint.

    Taints that were added while no job had `tolerationSeconds` are omitted.
    """
    images: tuple[str, ...] = ()
    """The full names of the images that the node has cached, sorted."""
    created_ms: int = 0
    """When the node first registered, in Unix milliseconds."""
    bridge: bool = True
    """Whether the node has a bridge network. Without one, workloads use the host network by default."""
    cpus: Cpus = NO_CPUS
    subnet: str = ""
    """The node's part of the cluster's range, from when the node first has a bridge until it is removed."""

    @property
    def is_schedulable(self) -> bool:
        """Whether allocations may be placed on the node."""
        return self.state is NodeState.READY and not self.lost_index and self.settled

    @property
    def display_state(self) -> str:
        """The state to display."""
        return "lost" if self.lost_index else self.state.value

    @property
    def failing_check(self) -> str:
        """The check by which the agent has found that it cannot start or connect workloads, or ""."""
        return next((taint.value for taint in self.taints if taint.key == UNHEALTHY), "")

    def all_labels(self) -> dict[str, str]:
        """Return the labels that selectors see, including the node's name, pool, GPU model and CPU policies."""
        hardware = {GPU_LABEL: self.gpus.model} if self.gpus.count else {}
        if self.cpus.cores:
            hardware[CPU_POLICY_LABEL] = "static"
        if self.cpus != NO_CPUS:
            hardware[TOPOLOGY_POLICY_LABEL] = self.cpus.policy
        return {**self.labels, **self.given_labels, NODE_LABEL: self.node, POOL_LABEL: self.pool, **hardware}

    def all_taints(self) -> tuple[Taint, ...]:
        """Return the effective taints. An operator's taint overrides the agent's with the same key and effect."""
        if not (self.taints or self.given_taints):
            return ()
        by_key = {(taint.key, taint.effect): taint for taint in (*self.taints, *self.given_taints)}
        return tuple(by_key[key] for key in sorted(by_key))


def identity_hash(text: str) -> int:
    """Return a 63-bit hash of a name that is the same on every machine."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little") >> 1


class Subnets:
    """Assigns subnets to nodes in turn, so that the subnet of a removed node is reused as late as possible.

    A removed node may still be running workloads behind a partition.
    """

    def __init__(self) -> None:
        self.network: ClusterNetwork | None = None
        self.taken: dict[str, None] = {}
        self._cursor = 0

    def find(self, network: ClusterNetwork) -> int | None:
        """Return the number of the next free subnet, or None."""
        count = network.subnet_count
        if len(self.taken) >= count:
            return None
        numbers = (number % count for number in range(self._cursor, self._cursor + count))
        return next(number for number in numbers if network.subnet(number) not in self.taken)

    def is_taken(self, address: int) -> bool:
        """Return whether an address, as a number, is in the subnet of a node."""
        if self.network is None:
            return False
        host_bits = 32 - self.network.subnet_prefix
        return f"{address_text(address >> host_bits << host_bits)}/{self.network.subnet_prefix}" in self.taken

    def take(self, network: ClusterNetwork, number: int) -> str:
        """Return the subnet that `find` has found, and continue after it."""
        self.network, self._cursor = network, number + 1
        return network.subnet(number)

    def section(self) -> Section:
        """Return the replicated section."""

        def load(value: tuple[ClusterNetwork | None, int]) -> None:
            self.network, self._cursor = value

        return Value(tuple[ClusterNetwork | None, int], lambda: (self.network, self._cursor), load)


class NodeTable:
    """All nodes, by slot. `pools` supplies the overcommit factors."""

    def __init__(self, pools: PoolTable) -> None:
        self._pools = pools
        self.table = Table(_COLUMNS)
        self.slot_of: dict[str, int] = {}
        self.entries: Objects[Registration] = Objects(Registration)
        self.lease_bound_ms = 0
        """See `SetLeaseBound`."""
        self.removed: Objects[int] = Objects(int)
        """Slot -> log index of the node's removal. A removed node that returns gets a new slot."""
        self.names: list[str] = []
        self.rows: list[dict[int, int]] = []
        """Live attempts by slot, newest last: row -> epoch."""
        self.stops_index: list[int] = []
        """By slot, the log index of the last stop order."""
        self.stops = StopRecords()
        self.port_holders: dict[int, dict[int, int]] = {}
        """port → slot → row, or -1 for a placeholder."""
        self.with_endpoints: dict[int, dict[int, None]] = {}
        """The rows of the live attempts that have an address or ports, by slot."""
        self.subnets = Subnets()
        self.without_addresses: dict[int, None] = {}
        """Slots of the nodes that have as many live attempts as their subnet has addresses."""
        self.dynamic_held = Counter[str]()
        """How many dynamic host ports are held, by node address."""
        self.dynamic_held_by: dict[str, dict[str, int]] = {}
        """`dynamic_held` for each namespace that holds any."""
        self._dynamic_held_on: dict[int, dict[str, int]] = {}
        """How many dynamic host ports are held, by slot and namespace."""
        self.endpoints_changed: dict[int, dict[int, None]] = {}
        """Slots whose registration or endpoints changed since the last catalog update, with the rows that may have."""
        self.draining: dict[int, None] = {}
        """Slots of the draining nodes."""
        self.lost: dict[int, None] = {}
        """Slots of the lost nodes, including those that were removed since."""
        self.evicting: dict[int, None] = {}
        """Slots of nodes with NoExecute taints."""
        self.gpus = GpuCapacity()
        self.cpus = CpuCapacity()
        self.numa: dict[int, Layout] = {}
        """By slot, the nodes whose topology policy applies to their GPUs or their memory."""
        self._with_gpus: dict[int, None] = {}
        self._gpu_pools: tuple[str, ...] | None = None
        self.label_index = LabelTaintIndex()
        self._topology: Topology | None = None
        self._topology_of = (0, 0)
        """The label change count and node count for which `_topology` was computed."""
        self._changed: OrderedDict[int, int] = OrderedDict()
        self._changed_index = 0
        self.by_priority = UsageByPriority()
        self.capacities = NodeCapacities()
        """The amounts in the form that placement reads. Only the columns are replicated."""
        self.physical = [self.table.columns[name] for name in _SIZES]
        """Physical capacity, by resource."""
        self.allocatable = [Column() for _ in _SIZES]
        """Allocatable capacity: the physical capacity times the pool's overcommit factors."""
        self.allocated = [self.table.columns[name] for name in _USED]
        """What attempts are allocated. The amounts of extended resources are derived."""
        self.held = [Column() for _ in _SIZES]
        """The amounts that placeholders keep, by resource and slot. `capacities` adds them to `allocated`."""
        self.held_gpus = Counter[int]()
        """The thousandths of a GPU that placeholders keep, by slot."""
        self._held_addresses: dict[int, int] = {}
        self.altered: dict[int, None] = {}
        """The slots on which the current command may have changed which placeholders fit."""

    def __len__(self) -> int:
        return len(self.names)

    def topology(self) -> Topology:
        """Return the nodes' topology, cached until a label or the number of nodes changes."""
        if self._topology is None or (self.label_index.changes, len(self)) != self._topology_of:
            self._topology = Topology(self.label_index.labels, len(self))
            self._topology_of = (self.label_index.changes, len(self))
        return self._topology

    def are_all_lost(self) -> bool:
        """Return whether there are nodes, and none of them can report."""
        return bool(self.slot_of) and all(self.entries[slot].lost_index for slot in self.slot_of.values())

    def present(self, absent: Iterable[str]) -> Mask:
        """Return a mask of all nodes except the named ones. Unknown names are ignored."""
        flags = np.ones(len(self), dtype=bool)
        flags[[self.slot_of[name] for name in absent if name in self.slot_of]] = False
        return flags

    def vector(self, amounts: Capacity) -> tuple[int, ...]:
        """Return amounts in the order of `capacities.resources`."""
        return vector(amounts, self.capacities.resources)

    def track_resources(self, names: Collection[str]) -> None:
        """Start tracking these extended resources."""
        before = self.capacities.resources
        self.capacities.track_resources(names)
        if self.capacities.resources is before:
            return
        self.by_priority.resize(len(self.capacities.resources))
        for columns in (self.allocatable, self.allocated, self.held):
            columns += [Column() for _ in self.capacities.resources[len(columns) :]]
        self._grow()

    def _grow(self) -> None:
        """Grow the derived columns to the number of nodes."""
        for column in (*self.allocatable, *self.held, *self.allocated[EXTENDED_FROM:]):
            column.grow(len(self))

    def entry(self, node: str) -> Registration | None:
        """Return the node's registration, if any."""
        slot = self.slot_of.get(node)
        return None if slot is None else self.entries[slot]

    def last_slot(self, node: str) -> int:
        """Return the node's slot, or a former slot if it was removed."""
        slot = self.slot_of.get(node)
        return self.names.index(node) if slot is None else slot

    def add(self, registration: Registration) -> int:
        """Add a node and return its slot."""
        slot = self.table.new_row()
        assert slot == len(self.names), "node slots are never reused"
        self.entries[slot] = registration
        self._init_derived(slot, registration)
        self.table.columns["hash"][slot] = identity_hash(registration.node)
        self.put(slot, registration)
        self.touch(slot, registration.registered_index)
        return slot

    def remove(self, slot: int, index: int) -> Registration:
        """Remove a node that has no attempts left."""
        old = self.entries[slot]
        gone = replace(
            old,
            capacity=Capacity(0, 0, 0),
            state=NodeState.READY,
            generation=old.generation + 1,
            labels={},
            taints=(),
            given_labels={},
            given_taints=(),
            gpus=NO_GPUS,
            cpus=NO_CPUS,
            tainted_ms=UNSET,
            subnet="",
        )
        self.removed[slot] = index
        self.subnets.taken.pop(old.subnet, None)
        self.put(slot, gone)
        self.touch(slot, index)
        del self.slot_of[old.node]
        return gone

    def _init_derived(self, slot: int, registration: Registration) -> None:
        if slot not in self.removed:
            self.slot_of[registration.node] = slot
        self.names.append(registration.node)
        self._grow()
        self.rows.append({})
        self.stops_index.append(0)
        self._note_state(slot, registration)

    def _index_labels(self, slot: int, registration: Registration) -> None:
        if slot in self.removed:
            self.label_index.drop(slot)
        else:
            self.label_index.put(slot, registration)

    def _note_state(self, slot: int, registration: Registration) -> None:
        if registration.subnet:
            self.subnets.taken[registration.subnet] = None
        set_member(self.lost, slot, registration.lost_index > 0)
        set_member(self.draining, slot, registration.state is NodeState.DRAINING)
        set_member(
            self.evicting, slot, any(taint.effect is TaintEffect.NO_EXECUTE for taint in registration.all_taints())
        )

    def rebuild(self, index: int) -> None:
        """Rebuild the derived data after loading. Every node counts as changed at `index`."""
        for slot, registration in self.entries.items():
            if slot != len(self.names):
                raise ValueError(f"node slot {len(self.names)} is missing")
            self._init_derived(slot, registration)
            self._index_labels(slot, registration)
            self._put_hardware(slot, registration)
            self._update_capacity(slot, registration)
            self.capacities.allocated[slot] = [column[slot] for column in self.allocated]
            self.touch(slot, index)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        own: dict[str, Section] = {
            "nodes/entries": self.entries,
            "nodes/stops": self.stops.pages,
            "nodes/removed": self.removed,
            "nodes/lease": Value(int, lambda: self.lease_bound_ms, partial(setattr, self, "lease_bound_ms")),
            "nodes/subnets": self.subnets.section(),
        }
        return {**self.table.sections("nodes"), **own}

    def put(self, slot: int, registration: Registration) -> None:
        """Replace a node's registration. Call `touch` too if the change matters to its agent, lease or system jobs."""
        assert registration.node == self.entries[slot].node, "a slot belongs to one node for ever"
        for namespace, held in self._dynamic_held_on.get(slot, {}).items():
            self._count_on_address(self.entries[slot].address, namespace, -held)
            self._count_on_address(registration.address, namespace, held)
        self.entries[slot] = registration
        self.altered[slot] = None
        self._index_labels(slot, registration)
        self._note_state(slot, registration)
        self._put_hardware(slot, registration)
        self.table.columns["generation"][slot] = registration.generation
        self.table.columns["ready"][slot] = int(registration.is_schedulable)
        self._update_capacity(slot, registration)
        self.count_addresses(slot)
        self.endpoints_changed.setdefault(slot, {}).update({REGISTRATION: None, **self.with_endpoints.get(slot, {})})

    def free_addresses(self, slot: int) -> int | None:
        """Return how many more attempts a node has addresses for, or None if it has no subnet.

        Every live attempt counts, as for Kubernetes' ``maxPods``, because only the agent knows which addresses it has
        handed out.
        """
        entry, network = self.entries[slot], self.subnets.network
        if network is None or not entry.subnet or not entry.bridge:
            return None
        return max(0, network.addresses_per_node - self.addresses_taken(slot))

    def has_addresses(self, slot: int, count: int) -> bool:
        """Return whether a node can take `count` more attempts, at least one. It can if it has no subnet."""
        network = self.subnets.network
        is_within_subnet = network is None or self.addresses_taken(slot) + count <= network.addresses_per_node
        return is_within_subnet or self.free_addresses(slot) is None

    def addresses_taken(self, slot: int) -> int:
        """Count the live attempts and the placeholders on a node."""
        return len(self.rows[slot]) + self._held_addresses.get(slot, 0)

    def hold_addresses(self, slot: int, change: int) -> None:
        """Change how many addresses of a node are charged to placeholders."""
        self._held_addresses[slot] = self._held_addresses.get(slot, 0) + change
        self.count_addresses(slot)

    def count_addresses(self, slot: int) -> None:
        """Update `without_addresses` after a change of the node or its attempts."""
        set_member(self.without_addresses, slot, self.free_addresses(slot) == 0)

    def _put_hardware(self, slot: int, registration: Registration) -> None:
        self.gpus.put(slot, registration.gpus.count)
        self.cpus.put(slot, registration.cpus)
        if layout := Layout.of(registration.gpus, registration.cpus):
            self.numa[slot] = layout
        else:
            self.numa.pop(slot, None)

    def _update_capacity(self, slot: int, registration: Registration) -> None:
        self.track_resources(registration.capacity.extended)
        set_member(self._with_gpus, slot, registration.gpus.count > 0)
        self._gpu_pools = None
        physical = self.vector(registration.capacity)
        for column, amount in zip(self.physical, physical, strict=False):
            column[slot] = amount
        sizes = self.vector(self.offered(registration))
        for column, size in zip(self.allocatable, sizes, strict=True):
            column[slot] = size
        self.capacities.put(
            slot, sizes, physical[:EXTENDED_FROM], registration.generation, ready=registration.is_schedulable
        )

    def offered(self, registration: Registration) -> Capacity:
        """Return a node's allocatable capacity."""
        return self._pools.overcommit(registration.pool).offered(registration.capacity)

    def slots_in_pool(self, pool: str) -> Collection[int]:
        """Return the slots of a pool's nodes."""
        return self.label_index.labels.get((POOL_LABEL, pool), ())

    def gpu_pools(self) -> tuple[str, ...]:
        """Return the pools in which most nodes have GPUs, with `ALL_POOLS` if most of the cluster's do."""
        if self._gpu_pools is None:
            counts = Counter(self.entries[slot].pool for slot in self._with_gpus)
            pools = [pool for pool, count in counts.items() if 2 * count > len(self.slots_in_pool(pool))]
            if 2 * len(self._with_gpus) > len(self.slot_of):
                pools.append(ALL_POOLS)
            self._gpu_pools = tuple(sorted(pools))
        return self._gpu_pools

    def update_overcommit(self, pool: str) -> None:
        """Recompute the allocatable capacity of a pool's nodes after its factors changed."""
        overcommit, (cpus, memories, *_) = self._pools.overcommit(pool), self.allocatable
        for slot in self.slots_in_pool(pool):
            cpu, memory, *_ = self.capacities.largest[slot]
            cpus[slot], memories[slot] = offered = overcommit.scale(cpu, memory)
            self.capacities.set_allocatable(slot, offered)
            self.altered[slot] = None

    def set_state(self, slot: int, state: NodeState, index: int) -> Registration:
        """Cordon, drain or uncordon a node. This raises its generation, so older plans are rejected."""
        entry = self.entries[slot]
        changed = replace(entry, state=state, generation=entry.generation + 1)
        self.put(slot, changed)
        self.touch(slot, index)
        return changed

    def used(self, slot: int) -> Capacity:
        """Return a node's allocated amounts."""
        return amounts_of([column[slot] for column in self.allocated], self.capacities.resources)

    def held_on(self, slot: int) -> Capacity:
        """Return the amounts of a node's placeholders."""
        return amounts_of([column[slot] for column in self.held], self.capacities.resources)

    def hold(self, slot: int, resource: str, change: int) -> None:
        """Change what placeholders are charged of one resource. Planners are not told: see `capacities.changes`."""
        position = self.capacities.resources.index(resource)
        self.capacities.allocated[slot][position] += change
        self.held[position][slot] += change

    def overallocated(self, slot: int) -> list[str]:
        """Return the resources of which more is allocated than the node now offers."""
        amounts = zip(self.capacities.resources, self.allocated, self.capacities.allocatable[slot], strict=True)
        return sorted(name for name, taken, size in amounts if taken[slot] > size)

    def allocate(self, slots: Sequence[int], rows: Sequence[int], epoch: int, need: Capacity, priority: int) -> None:
        """Allocate the same amounts to each of several attempts, given their slots and rows."""
        amounts, network = self.vector(need), self.subnets.network
        self._add(slots, amounts, 1)
        self.by_priority.allocate(slots, priority, rows, amounts)
        addresses = 0 if network is None else network.addresses_per_node
        for slot, row in zip(slots, rows, strict=True):
            self.rows[slot][row] = epoch
            if self.addresses_taken(slot) >= addresses:
                self.count_addresses(slot)

    def hold_ports(self, slot: int, row: int, ports: tuple[int, ...]) -> None:
        """Record that a live attempt holds these port keys."""
        for port in ports:
            self.set_port_holder(slot, port, row)
            self.add_endpoint(slot, row)

    def set_port_holder(self, slot: int, port: int, row: int | None) -> None:
        """Give a free port key to an attempt, or to a placeholder if `row` is -1. None frees it."""
        holders = self.port_holders.setdefault(port, {})
        if row is not None:
            assert slot not in holders, "a port has two holders"
            holders[slot] = row
            return
        del holders[slot]
        if not holders:
            del self.port_holders[port]

    def add_endpoint(self, slot: int, row: int) -> None:
        """List a live attempt in the catalog."""
        self.with_endpoints.setdefault(slot, {})[row] = None
        self.endpoints_changed.setdefault(slot, {})[row] = None

    def count_dynamic(self, slot: int, namespace: str, ports: tuple[int, ...], sign: int) -> None:
        """Count the dynamic ones among an attempt's port keys as held, or as free again if `sign` is -1."""
        if change := sign * sum(port_number(port) in DYNAMIC_PORTS for port in ports):
            self.add_dynamic(slot, namespace, change)

    def add_dynamic(self, slot: int, namespace: str, change: int) -> None:
        """Change how many dynamic host ports a namespace holds on a node."""
        _count(self._dynamic_held_on, slot, namespace, change)
        self._count_on_address(self.entries[slot].address, namespace, change)

    def shares_dynamic_ports(self, slot: int) -> bool:
        """Return whether another node with the same address holds a dynamic port."""
        return self.dynamic_held[self.entries[slot].address] != sum(self._dynamic_held_on.get(slot, {}).values())

    def _count_on_address(self, address: str, namespace: str, change: int) -> None:
        self.dynamic_held[address] += change
        _count(self.dynamic_held_by, namespace, address, change)

    def restore_extended(self, slot: int, need: Capacity) -> None:
        """Allocate an attempt's extended resources after loading. Unlike the others, their totals are derived."""
        self.track_resources(need.extended)
        self._add((slot,), (*(0,) * EXTENDED_FROM, *self.vector(need)[EXTENDED_FROM:]), 1)

    def release(self, slot: int, row: int, need: Capacity, ports: tuple[int, ...], priority: int = 0) -> None:
        """Undo `allocate` and `hold_ports` for one attempt."""
        amounts = self.vector(need)
        self._add((slot,), amounts, -1)
        self.by_priority.free(slot, priority, row, amounts)
        del self.rows[slot][row]
        if slot in self.without_addresses:
            self.count_addresses(slot)
        for port in ports:
            assert self.port_holders[port][slot] == row, "a port is freed by its holder"
            self.set_port_holder(slot, port, None)
        if row in self.with_endpoints.get(slot, ()):
            self.touch_endpoint(slot, row)
            del self.with_endpoints[slot][row]
            if not self.with_endpoints[slot]:
                del self.with_endpoints[slot]

    def _add(self, slots: Sequence[int], amounts: Sequence[int], sign: int) -> None:
        taken = self.capacities.allocated
        for resource, amount in enumerate(amounts):
            if amount:
                column = self.allocated[resource]
                for slot in slots:
                    taken[slot][resource] += sign * amount
                    column[slot] = now = column[slot] + sign * amount
                    assert now >= 0, "allocated resources cannot be negative"
        self.capacities.changes.extend(slots)

    def touch(self, slot: int, index: int, row: int | None = None) -> None:
        """Record that the node's assignments or registration changed at `index`, the entry being applied.

        Give the `row` if only one attempt changed, so that the catalog need not look at the node's others.
        """
        assert index >= self._changed_index, "`changed_since` stops at the first older change"
        self._changed[slot] = self._changed_index = index
        self._changed.move_to_end(slot)
        if row is not None:
            self.touch_endpoint(slot, row)
        elif slot in self.with_endpoints:
            self.endpoints_changed.setdefault(slot, {}).update(self.with_endpoints[slot])

    def touch_endpoint(self, slot: int, row: int) -> None:
        """Record that an attempt changed in a way that matters only to the catalog."""
        if row in self.with_endpoints.get(slot, ()):
            self.endpoints_changed.setdefault(slot, {})[row] = None

    def touch_stops(self, slot: int, index: int, row: int | None = None) -> None:
        """Like `touch`, if attempts on the node were ordered to stop at `index`, or their assignments changed."""
        self.stops_index[slot] = index
        self.touch(slot, index, row)

    def changed_since(self, index: int) -> list[str]:
        """Return the nodes that changed after `index`, oldest change first, in O(result)."""
        return [self.names[slot] for slot in self.slots_changed_since(index)]

    def slots_changed_since(self, index: int) -> list[int]:
        """Like `changed_since`, but return slots."""
        found = []
        for slot in reversed(self._changed):
            if self._changed[slot] <= index:
                break
            found.append(slot)
        found.reverse()
        return found

    def changed_at(self, slot: int) -> int:
        """Return the log index of the node's last change."""
        return self._changed.get(slot, 0)
