"""One node's free capacity: amounts, GPUs, exclusive CPUs and host ports. See `Precedence.available_to`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import add, sub

import numpy as np
from msgspec import Struct

from scheduler.engine.rules import gpus
from scheduler.engine.rules.numa import Hardware, Need
from scheduler.engine.rules.resources import format_port
from scheduler.model.resources import RESOURCES, vector
from scheduler.model.units import format_gpu
from scheduler.state.pages import Int64s
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import NodeTable


class Claim(Struct, frozen=True, gc=False):
    """What a hold takes from the free capacity of its node.

    GPUs and exclusive CPUs are claimed as a request, not as devices. Devices are assigned only at placement.
    """

    holder: str
    """The id of the job."""
    amounts: tuple[int, ...]
    """In the order of `NodeCapacities.resources`."""
    gpu_thousandths: int = 0
    exclusive_cpus: int = 0
    ports: tuple[int, ...] = ()
    bound_bytes: int = 0
    """The memory that goes with the exclusive CPUs."""


class FreeCapacity:
    """A working copy of one node's capacity. Changing it does not change the state.

    Args:
        leaving: The rows of live attempts on the node whose capacity counts as free.

    Attributes:
        used: The amounts that are allocated or claimed.
        cpus: The free exclusive CPUs and their memory, or None if the node assigns none.
        claimed_ports: Port key → id of the job that claims the port.
    """

    __slots__ = ("_attempts", "_devices", "_leaving", "_nodes", "_slot", "claimed_ports", "cpus", "used")

    def __init__(self, nodes: NodeTable, attempts: AttemptTable, slot: int, leaving: Sequence[int] = ()) -> None:
        self._nodes = nodes
        self._attempts = attempts
        self._slot = slot
        self._leaving = leaving
        self._devices: Int64s | None = None
        self.used: Sequence[int] = nodes.capacities.allocated[slot]
        self.cpus = nodes.cpus.pools.get(slot)
        self.claimed_ports: dict[int, str] = {}
        for row in leaving:
            self.used = list(map(sub, self.used, nodes.vector(attempts.need(row))))
            if self.cpus is not None:
                self.cpus = self.cpus.released(attempts.cpus.get(row, ()), attempts.bound_memory.get(row))

    @property
    def devices(self) -> Int64s:
        """The free thousandths of each GPU. They are read on first use, because most placements need no GPU."""
        if self._devices is None:
            self._devices = np.array(self._nodes.gpus.free_of(self._slot), dtype=np.int64)
            for row in self._leaving:
                if (share := self._attempts.gpus.get(row)) is not None:
                    self._devices[list(share.devices)] += share.thousandths
        return self._devices

    @property
    def hardware(self) -> Hardware:
        """The free GPUs and exclusive CPUs."""
        return Hardware(self.devices, self.cpus, self._nodes.numa.get(self._slot))

    def take(self, claims: Iterable[Claim]) -> None:
        """Subtract claims, in order. A claim of GPUs or exclusive CPUs that does not fit yet leaves none of them."""
        for claim in claims:
            self.used = list(map(add, self.used, claim.amounts))
            if claim.gpu_thousandths or (claim.exclusive_cpus and self.cpus is not None):
                left = self.hardware.after(Need(claim.gpu_thousandths, claim.exclusive_cpus, claim.bound_bytes))
                self._devices, self.cpus = left.devices, left.cpus
            for port in claim.ports:
                self.claimed_ports.setdefault(port, claim.holder)

    def check(self, job: JobRecord, count: int = 1) -> tuple[str, str] | None:
        """Return (code, reason) if `count` allocations of the job do not fit, or else None."""
        requested = job.spec.gpu_thousandths
        if requested and gpus.fit_count(self.devices, requested, count) < count:
            return "no-gpu", f"needs {format_gpu(requested)} GPU, {gpus.format_free(self.devices.tolist())} free"
        for port in job.ports:
            if port in self.claimed_ports:
                return "port-taken", f"port {format_port(port)} is reserved for {self.claimed_ports[port]}"
        if lacking := self._check_amounts(job, count):
            return lacking
        for port in job.ports:
            if count > 1 or self._is_bound(port):
                return "port-taken", f"port {format_port(port)} is taken on the node"
        return self.check_hardware(job, count) if requested or job.exclusive_cpus else None

    def _check_amounts(self, job: JobRecord, count: int) -> tuple[str, str] | None:
        capacities, need, used = self._nodes.capacities, self._nodes.vector(job.need), self.used
        if count > 1:
            used = [amount + (count - 1) * wanted for amount, wanted in zip(used, need, strict=True)]
        unknown = job.need.extended and job.need.extended.keys() - capacities.resources
        return self._first_lacking(job, used) if unknown or not capacities.fits(self._slot, need, used) else None

    def check_hardware(self, job: JobRecord, count: int) -> tuple[str, str] | None:
        """Like `check`, for the node's CPU and topology policies only."""
        need = job.hardware
        if self._slot in self._nodes.numa and self.hardware.must_align(need):
            if self.hardware.fit_count(need, count) < count:
                return "no-numa-alignment", "needs {}, {}".format(*self.hardware.need_and_have(need))
        elif self.cpus is not None and self.cpus.fit_count(job.exclusive_cpus, count) < count:
            return "no-exclusive-cpus", "needs {}, {}".format(*self.cpus.need_and_have(job.exclusive_cpus))
        return None

    def fit_count(self, job: JobRecord, limit: int) -> int:
        """Return how many allocations of the job fit, up to `limit`. The node must be large enough for one."""
        if any(port in self.claimed_ports or self._is_bound(port) for port in job.ports):
            return 0
        count = min(limit, 1) if job.ports else limit
        allocatable = self._nodes.capacities.allocatable[self._slot]
        for total, used, wanted in zip(allocatable, self.used, self._nodes.vector(job.need), strict=True):
            if wanted:
                count = min(count, max(0, total - used) // wanted)
        return self.hardware.fit_count(job.hardware, count)

    def _is_bound(self, port: int) -> bool:
        row = self._nodes.port_holders.get(port, {}).get(self._slot)
        return row is not None and row not in self._leaving

    def _first_lacking(self, job: JobRecord, in_use: Sequence[int]) -> tuple[str, str] | None:
        """Return (code, reason) for the first resource that the node lacks, or None."""
        capacities = self._nodes.capacities
        allocatable, physical = capacities.allocatable[self._slot], capacities.largest[self._slot]
        requested = zip(RESOURCES, vector(job.need), allocatable, in_use, physical, strict=False)
        for name, want, total, used, largest in requested:
            if want > (free := max(0, min(total - used, largest))):
                return f"no-{name}", f"needs {want} {name}, {free} of {total} are free"
        # Replicas may order extended resources differently, but must give the same reason.
        for name, want in sorted(job.need.extended.items()):
            position = capacities.resources.index(name) if name in capacities.resources else None
            total, used = (0, 0) if position is None else (allocatable[position], in_use[position])
            if want > (free := max(0, total - used)):
                return "no-resource", f"needs {want} {name}, {free} of {total} are free"
        return None
