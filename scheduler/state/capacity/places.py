"""Represent the resources that an allocation takes on its node, and charge them without a running attempt.

A *place* counts everything under one kind of key, so that places can be added, subtracted and compared:

    cpu, memory, ...   the amount of a resource
    gpu:0              thousandths of one device
    cpu:3              1 for an exclusive CPU
    mems:0,1           the bytes of memory that are bound to these NUMA nodes
    port:8080          1 for a static host port, by its `port_key`
    volume:shop/data   1 for the only writer of a local volume
    dynamic-ports:     how many dynamic host ports
    address:           1 for an address in the node's subnet
    copy:              1 for anti-affinity and spread

Quota is charged like a place on the node `NONE`, with the quota's dimensions as keys.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.constraints import namespace_labels
from scheduler.engine.rules import pod_affinity
from scheduler.engine.rules.domain_counts import all_admit
from scheduler.engine.rules.gpus import WHOLE
from scheduler.engine.rules.pod_affinity import AffinityContext
from scheduler.engine.rules.resources import port_number
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.resources import amounts_by_name
from scheduler.model.types import BoundMemory, Capacity, GpuShare, ResolvedJob
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.volumes import VolumeTable, claims_of

Place = Mapping[str, int]
"""Resource amounts by key, as listed in the module's docstring. A key whose amount is zero is left out."""
NOTHING: Final[Place] = {}
SHARED: Final = -2
"""The ordinal of a place that belongs to its job as a whole."""
ADDRESS: Final = "address:"
COPY: Final = "copy:"
DYNAMIC: Final = "dynamic-ports:"
GPU, CPU, MEMS, PORT, VOLUME = "gpu:", "cpu:", "mems:", "port:", "volume:"


def plus(place: Place, other: Place) -> Place:
    """Return the sum of two places."""
    return {key: place.get(key, 0) + other.get(key, 0) for key in {**place, **other}} if other else place


def minus(place: Place, other: Place) -> Place:
    """Subtract `other` from `place`, and drop the keys whose result is not positive."""
    return {key: amount - other.get(key, 0) for key, amount in place.items() if amount > other.get(key, 0)}


def common(place: Place, other: Place) -> Place:
    """Return the intersection of two places: the smaller amount of each key that both have."""
    return {key: min(amount, other[key]) for key, amount in place.items() if key in other}


def union(place: Place, other: Place) -> Place:
    """Return the smallest place that contains both."""
    return plus(place, minus(other, place))


def times(place: Place, count: int) -> Place:
    """Return a multiple of a place."""
    return place if count == 1 else {key: count * amount for key, amount in place.items() if count}


def total(place: Place, kind: str) -> int:
    """Return the sum of the amounts whose keys start with `kind`, such as `GPU`."""
    return sum(amount for key, amount in place.items() if key.startswith(kind))


def requested(job: JobRecord, ordinal: int) -> Place:
    """Return the place that an allocation needs, without devices. Those are chosen on its node."""
    return _place(job.spec, ordinal, job.need, job.ports, job.dynamic_ports)


def with_devices(place: Place, gpus: GpuShare | None, cpus: Sequence[int], memory: BoundMemory | None) -> Place:
    """Add assigned GPUs, exclusive CPUs and bound memory to a place."""
    shares = {f"{GPU}{device}": gpus.thousandths for device in gpus.devices} if gpus else {}
    bound = {MEMS + ",".join(map(str, memory.numa_nodes)): memory.size_bytes} if memory else {}
    return {**place, **shares, **{f"{CPU}{cpu}": 1 for cpu in cpus}, **bound}


def _numa_nodes(name: str) -> tuple[int, ...]:
    """Return the NUMA nodes in the name of a `MEMS` key."""
    return tuple(map(int, name.split(",")))


def useful_part(place: Place, job: JobRecord, ordinal: int, count: int = 1) -> Place:
    """Cut a place down to what `count` allocations can use. Any device may be the right one, so all of them stay."""
    kinds = (GPU,) * bool(job.spec.gpu_thousandths) + (CPU, MEMS) * bool(job.exclusive_cpus)
    devices = {key: amount for key, amount in place.items() if key.startswith(kinds)}
    return {**common(place, times(requested(job, ordinal), count)), **devices}


def without(place: Place, *kinds: str) -> Place:
    """Return a place without some kinds of key, such as `VOLUME`."""
    return {key: amount for key, amount in place.items() if not key.startswith(kinds)}


def fit_count(place: Place, job: JobRecord, limit: int) -> int:
    """Return how many allocations of a job fit in a place by amounts, GPUs and ports, up to `limit`."""
    if not place:
        return 0
    counts = [place.get(name, 0) // amount for name, amount in amounts_by_name(job.need, 0).items()]
    counts += [place.get(f"{PORT}{port}", 0) for port in job.ports]
    if job.spec.gpu_thousandths:
        counts.append(total(place, GPU) // job.spec.gpu_thousandths)
    return min([limit, *counts])


def _place(spec: ResolvedJob, ordinal: int, need: Capacity, ports: Sequence[int], dynamic_ports: int) -> Place:
    place = {**amounts_by_name(need, 0), ADDRESS: 1, COPY: 1}
    for port in ports:
        place[f"{PORT}{port}"] = 1
    if dynamic_ports:
        place[DYNAMIC] = dynamic_ports
    if spec.workload.task.volumes:
        place |= {f"{VOLUME}{volume}": 1 for volume, writes in claims_of(spec.workload, ordinal).items() if writes}
    return place


class Charge(Struct, frozen=True, gc=False):
    """A place that is charged to a job."""

    job: JobRecord
    ordinal: int
    slot: int
    place: Place
    row: int = NONE
    """The live attempt that has the place, if any."""
    runs: bool = False
    """Whether the charge counts as a running workload. If not, it counts for anti-affinity, but not for affinity."""


Tables = tuple[JobTable, NodeTable, AttemptTable, NamespaceTable]


class Ledger:
    """Charge places to the node, namespace and volume tables, permanently or until the end of a `trial`.

    To *lend* a place is to release it for one trial, so that the ordinary placement checks see it as free.
    """

    def __init__(self, tables: Tables, volumes: VolumeTable) -> None:
        self._jobs, self._nodes, self._attempts, self._namespaces = tables
        self._volumes = volumes
        self._trials: list[dict[Hashable, tuple[Charge, int]]] = []
        """The changes of each open trial with their signs, outermost first."""

    def of_attempt(self, row: int) -> Charge:
        """Return the place of a live attempt."""
        attempts = self._attempts
        job, ordinal, ports = (
            self._jobs.by_number[attempts.job[row]],
            attempts.ordinal[row],
            attempts.ports.get(row, ()),
        )
        static = [port for port in ports if port_number(port) not in DYNAMIC_PORTS]
        spec = self._jobs.spec_of(job, attempts.version[row])
        place = _place(spec, ordinal, attempts.need(row), static, len(ports) - len(static))
        place = with_devices(place, attempts.gpus.get(row), attempts.cpus.get(row, ()), attempts.bound_memory.get(row))
        return Charge(job, ordinal, attempts.node[row], place, row, runs=True)

    def suffice(self, rows: Int64s, job: JobRecord) -> Mask:
        """Return which of the live attempts in `rows` already have all the resources that `job`'s revision requests."""
        versions, suffices = self._attempts.version.gather(rows), np.zeros(len(rows), dtype=bool)
        unknown = ~suffices
        while unknown.any():  # the attempts of one version are alike, and there are few versions
            row = rows.item(unknown.argmax())
            had, version = self.of_attempt(row), self._attempts.version[row]
            has_cpus = self._jobs.spec_of(job, version).exclusive_cpus >= job.exclusive_cpus
            has_devices = has_cpus and total(had.place, GPU) >= job.spec.gpu_thousandths
            suffices[versions == version] = has_devices and not minus(requested(job, had.ordinal), had.place)
            unknown &= versions != version
        return suffices

    def add(self, charge: Charge, sign: int) -> None:
        """Charge a place, or release it if `sign` is -1."""
        job, slot, nodes = charge.job, charge.slot, self._nodes
        if slot == NONE:
            self._namespaces.usage.add(job.namespace, charge.place, sign)
            return
        for key, amount in charge.place.items():
            kind, separator, name = key.partition(":")
            if not separator:
                nodes.hold(slot, key, sign * amount)
            elif key == ADDRESS:
                nodes.hold_addresses(slot, sign * amount)
            elif key == COPY:
                self._add_copies(charge, sign * amount)
            elif key == DYNAMIC:
                nodes.add_dynamic(slot, job.namespace, sign * amount)
            else:
                self._add_named(charge, kind + separator, name, sign * amount)

    def _add_copies(self, charge: Charge, number: int) -> None:
        job, workloads = charge.job, self._jobs.workloads
        group = job.id if job.replaces else job.group_of(charge.ordinal)
        if charge.runs:
            workloads.add(group, charge.slot, number)
        else:
            workloads.hold(group, charge.slot, number, is_shared=charge.ordinal == SHARED)

    def is_repelled(self, job: JobRecord, slot: int) -> bool:
        """Return whether anti-affinity, in either direction, keeps a job off a node."""
        if not self._jobs.depends_on_workloads(job):
            return False
        context = AffinityContext(self._nodes.topology(), self._jobs.workloads, namespace_labels)
        rules = pod_affinity.anti_affinity_filters, pod_affinity.existing_anti_affinity_filters
        return not all(all_admit(rule(job.incoming, context), slot) for rule in rules)

    def _add_named(self, charge: Charge, kind: str, name: str, amount: int) -> None:
        nodes, slot = self._nodes, charge.slot
        if kind == GPU:
            nodes.gpus.mark_allocated(slot, GpuShare((int(name),), amount))
            nodes.held_gpus[slot] += amount
        elif kind == CPU:
            (nodes.cpus.mark_allocated if amount > 0 else nodes.cpus.release)(slot, [int(name)])
        elif kind == MEMS:
            nodes.cpus.bind(slot, BoundMemory(_numa_nodes(name), amount))
        elif kind == PORT:
            nodes.set_port_holder(slot, int(name), charge.row if amount > 0 else None)
        else:
            self._volumes.hold(name, charge.job.allocation(charge.ordinal), amount)

    def free_part(self, job: JobRecord, slot: int, place: Place) -> Place:
        """Return the part of a place that could be charged to a node now."""
        free = {key: self._free(job, slot, key, amount) for key, amount in place.items()}
        return {key: min(amount, free[key]) for key, amount in place.items() if free[key] > 0}

    def _free(self, job: JobRecord, slot: int, key: str, wanted: int) -> int:
        nodes, capacities = self._nodes, self._nodes.capacities
        if key in capacities.resources:
            position = capacities.resources.index(key)
            return capacities.allocatable[slot][position] - capacities.allocated[slot][position]
        name = key.partition(":")[2]
        if key.startswith(GPU):
            is_present = int(name) < nodes.entries[slot].gpus.count
            return min(WHOLE, nodes.gpus.free_of(slot)[int(name)]) if is_present else 0
        if key.startswith(CPU):
            return nodes.cpus.is_free(slot, int(name))
        if key.startswith(MEMS):
            pool = nodes.cpus.pools.get(slot)
            return 0 if pool is None else pool.memory.free(_numa_nodes(name))
        if key.startswith(PORT):
            return slot not in nodes.port_holders.get(int(name), ())
        if key.startswith(VOLUME):
            return not self._volumes.rule({name: True}).objection(nodes.names[slot])
        if key == ADDRESS:
            free = nodes.free_addresses(slot)
            return free if free is not None and job.needs_address else wanted
        return wanted if key in (COPY, DYNAMIC) else 0

    @contextmanager
    def trial(self) -> Iterator[None]:
        """Open a what-if scope: every `lend` and `assume` is undone on exit, so no replicated data changes."""
        changes: dict[Hashable, tuple[Charge, int]] = {}
        self._trials.append(changes)
        try:
            yield
        finally:
            self._trials.pop()
            for charge, sign in reversed(changes.values()):
                self.add(charge, -sign)

    def lend(self, charge: Charge) -> bool:
        """Release a place until the end of the current trial. Return False if it is lent already."""
        key = charge.job.number, charge.ordinal, charge.slot, charge.row
        if any(key in changes for changes in self._trials):
            return False
        self._trials[-1][key] = charge, -1
        self.add(charge, -1)
        return True

    def assume(self, charge: Charge) -> None:
        """Charge a place until the end of the current trial."""
        self._trials[-1][id(charge)] = charge, 1
        self.add(charge, 1)

    def trial_slots(self) -> list[int]:
        """Return the nodes that the current trial has changed."""
        return list(dict.fromkeys(charge.slot for charge, _ in self._trials[-1].values() if charge.slot != NONE))

    @contextmanager
    def suspended(self, slot: int) -> Iterator[None]:
        """Undo the open trials on one node inside the context.

        This shows the node as other jobs see it: a place that was released for one job's check is not free for them.
        """
        trials = self._trials
        changes = [change for changes in trials for change in changes.values() if change[0].slot == slot]
        self._trials = [{key: change for key, change in kept.items() if change[0].slot != slot} for kept in trials]
        for charge, sign in reversed(changes):
            self.add(charge, -sign)
        try:
            yield
        finally:
            self._trials = trials
            for charge, sign in changes:
                self.add(charge, sign)


def by_slot(charges: Sequence[Charge]) -> dict[int, Place]:
    """Add up places by node."""
    sums: dict[int, Place] = {}
    for charge in charges:
        sums[charge.slot] = plus(sums.get(charge.slot, NOTHING), charge.place)
    return sums
