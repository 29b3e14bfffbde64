"""Exclusive CPUs: fit and assignment under the four topology policies of kubelet's Topology Manager.

Whether a request fits depends only on the number of free CPUs in each NUMA node, so planners work with those counts.
Apply picks the CPUs themselves. Only nodes with the static CPU policy have a `CpuPool`. On any other node, the same
request runs on shared CPUs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate

from msgspec import Struct

from scheduler.engine.rules.memory import MemoryPool
from scheduler.model.types import BoundMemory, Cpus

Counts = tuple[int, ...]
"""A number of CPUs for each NUMA node."""


class CpuPool(Struct, frozen=True, gc=False):
    """The CPUs of one node that can be exclusive, counted by NUMA node."""

    policy: str
    sizes: Counts
    free: Counts
    numa_of: Mapping[int, int]
    """CPU ID -> NUMA node."""
    memory: MemoryPool
    """The memory that goes with the CPUs. Whether a request fits it is decided in `numa`."""

    @classmethod
    def of(cls, cpus: Cpus) -> CpuPool:
        """Return the pool of an empty node."""
        numa_of = {cpu: numa for numa, threads in cpus.cores for cpu in threads}
        sizes = [0] * (max(numa_of.values()) + 1)
        for numa in numa_of.values():
            sizes[numa] += 1
        memory = MemoryPool(() if cpus.policy == "none" else cpus.memory_bytes)
        return cls(cpus.policy, tuple(sizes), tuple(sizes), numa_of, memory)

    def emptied(self) -> CpuPool:
        """Return the pool as if nothing were allocated."""
        return CpuPool(self.policy, self.sizes, self.sizes, self.numa_of, MemoryPool(self.memory.sizes))

    def with_free(self, free: Iterable[int]) -> CpuPool:
        """Return the same pool with other free counts."""
        return CpuPool(self.policy, self.sizes, tuple(free), self.numa_of, self.memory)

    def released(self, held: Iterable[int], memory: BoundMemory | None, sign: int = 1) -> CpuPool:
        """Return the pool with these CPU IDs and this memory freed, or taken if `sign` is -1.

        IDs outside the pool are ignored.
        """
        free = list(self.free)
        for cpu in held:
            if cpu in self.numa_of:
                free[self.numa_of[cpu]] += sign
        left = self.memory if memory is None else self.memory.released(memory, sign)
        return CpuPool(self.policy, self.sizes, tuple(free), self.numa_of, left)

    def span_max(self, count: int) -> int:
        """Return how many NUMA nodes the policy lets a request span."""
        if self.policy == "restricted":
            return span(self.sizes, count)
        return 1 if self.policy == "single-numa-node" else len(self.sizes)

    def fits(self, count: int) -> bool:
        """Return whether the policy admits a request now."""
        return count <= max(self.free) or (count <= sum(self.free) and span(self.free, count) <= self.span_max(count))

    def split(self, count: int, near: Collection[int] = ()) -> Counts:
        """Return how many CPUs each NUMA node gives to a request that is at most the sum of `free`.

        The policy `none` fills the NUMA nodes in order. The others use as few as possible: they empty the NUMA node
        with most free CPUs until one can hold the rest, and then take the tightest fit. A request that fits in one NUMA
        node prefers the NUMA nodes in `near`.
        """
        left, rest = list(self.free), count
        while rest:
            if self.policy == "none":
                numa = next(numa for numa, free in enumerate(left) if free)
            elif enough := [numa for numa, free in enumerate(left) if free >= rest]:
                numa = min(enough, key=lambda numa: (rest == count and numa not in near, left[numa]))
            else:
                numa = left.index(max(left))
            taken = min(rest, left[numa])
            assert taken, "the caller has checked that enough CPUs are free"
            left[numa] -= taken
            rest -= taken
        return tuple(before - after for before, after in zip(self.free, left, strict=True))

    def after(self, *requests: int) -> CpuPool:
        """Return the pool after the requests, in order. A request that does not fit yet claims all free CPUs."""
        pool = self
        for count in requests:
            taken = pool.split(count) if pool.fits(count) else pool.free
            pool = pool.with_free(free - gone for free, gone in zip(pool.free, taken, strict=True))
        return pool

    def fit_count(self, count: int, limit: int) -> int:
        """Return how many copies of a request fit, up to `limit`."""
        pool, found = self, 0
        while found < limit and pool.fits(count):
            pool, found = pool.after(count), found + 1
        return found

    def need_and_have(self, count: int) -> tuple[str, str]:
        """Describe a request and the free CPUs, such as ``4 exclusive CPUs in 1 NUMA node`` and ``3 + 2 free``."""
        need, span = f"{count} exclusive CPU{'s' * (count > 1)}", self.span_max(count)
        if span < len(self.sizes):
            need += f" in {span} NUMA node{'s' * (span > 1)} ({self.policy})"
        return need, f"{' + '.join(map(str, self.free))} free"


def span(counts: Counts, count: int) -> int:
    """Return the fewest NUMA nodes that have `count` CPUs together, or more than there are."""
    return 1 + sum(total < count for total in accumulate(sorted(counts, reverse=True)))


def pick_threads(cores: Sequence[Sequence[int]], held: Collection[int], count: int) -> list[int]:
    """Pick free CPUs of one NUMA node: whole cores first, and the rest from cores that are partly in use."""
    free = [[cpu for cpu in threads if cpu not in held] for threads in cores]
    picked: list[int] = []
    rest: list[list[int]] = []
    for threads, core in sorted(zip(free, cores, strict=True), key=lambda pair: -len(pair[0])):
        is_whole_core = len(threads) == len(core)
        if is_whole_core and len(core) <= count - len(picked):
            picked += threads
        else:
            rest.append(threads)
    fullest_cores_first = [cpu for threads in sorted(rest, key=len) for cpu in threads]
    return picked + fullest_cores_first[: count - len(picked)]


class CpuCapacity:
    """The exclusive CPUs and the bound memory of all nodes, by slot."""

    def __init__(self) -> None:
        self.pools: dict[int, CpuPool] = {}
        """Only the nodes with the static CPU policy."""
        self._cpus: dict[int, Cpus] = {}
        self._held: dict[int, dict[int, None]] = {}
        self._bound: dict[int, MemoryPool] = {}

    def put(self, slot: int, cpus: Cpus) -> None:
        """Set a node's CPUs. Allocated CPUs and memory stay allocated, even if the node no longer offers them."""
        if cpus.cores:
            self._cpus[slot] = cpus
            pool = CpuPool.of(cpus).released(self._held.get(slot, ()), None, -1)
            for numa_nodes, size_bytes in self._bound.get(slot, MemoryPool()).bound:
                pool = pool.released((), BoundMemory(numa_nodes, size_bytes), -1)
            self.pools[slot] = pool
        elif slot in self.pools:
            del self.pools[slot], self._cpus[slot]

    def total(self) -> dict[int, CpuPool]:
        """Return `pools` as if nothing were allocated."""
        return {slot: pool.emptied() for slot, pool in self.pools.items()}

    def allocate(self, slot: int, counts: Counts) -> tuple[int, ...]:
        """Allocate CPUs as `CpuPool.split` has distributed them. Every replica picks the same IDs."""
        cores, held, picked = self._cpus[slot].cores, self._held.get(slot, {}), list[int]()
        for numa, count in enumerate(counts):
            if count:
                picked += pick_threads([threads for node, threads in cores if node == numa], held, count)
        self.mark_allocated(slot, picked)
        return tuple(sorted(picked))

    def is_free(self, slot: int, cpu: int) -> bool:
        """Return whether a node offers a CPU as exclusive, and it is not allocated."""
        return slot in self.pools and cpu in self.pools[slot].numa_of and cpu not in self._held.get(slot, ())

    def mark_allocated(self, slot: int, cpus: Sequence[int]) -> None:
        """Mark an existing assignment as allocated."""
        self._held.setdefault(slot, {}).update(dict.fromkeys(cpus))
        if slot in self.pools:
            self.pools[slot] = self.pools[slot].released(cpus, None, -1)

    def release(self, slot: int, cpus: Sequence[int]) -> None:
        """Free an assignment."""
        for cpu in cpus:
            del self._held[slot][cpu]
        if slot in self.pools:
            self.pools[slot] = self.pools[slot].released(cpus, None)

    def bind(self, slot: int, memory: BoundMemory, sign: int = 1) -> None:
        """Count memory as bound, or free it if `sign` is -1."""
        self._bound[slot] = self._bound.get(slot, MemoryPool()).released(memory, -sign)
        if slot in self.pools:
            self.pools[slot] = self.pools[slot].released((), memory, -sign)
