"""Align a request's GPUs, exclusive CPUs and memory with NUMA nodes, as kubelet's Topology Manager does.

All must come from one set of NUMA nodes. The node's policy says how large that set may be:

    best-effort       as small as the free GPUs, CPUs and memory allow
    restricted        as small as on an empty machine, for the GPUs and for the CPUs alike
    single-numa-node  one NUMA node

So `restricted` refuses GPUs that need two NUMA nodes together with CPUs that need only one, as kubelet does. It also
refuses memory that needs more NUMA nodes than they do. Unlike kubelet, it accepts memory that would fit in fewer,
because every CPU should have local memory. If no set has the memory, `best-effort` leaves it unbound.

Under a policy, idle GPUs are not interchangeable, and the GPUs that a request gets depend on the free CPUs and memory.
Planners, holds and apply therefore all use `Hardware`, which takes all three in one step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from itertools import combinations, islice
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import Counts, CpuPool, span
from scheduler.engine.rules.memory import MemoryPool
from scheduler.engine.rules.selectors import Int64s
from scheduler.model.types import BoundMemory, Cpus, Gpus, GpuShare
from scheduler.model.units import format_gpu, format_memory

_SETS_MAX: Final = 70
"""The most sets of NUMA nodes of one size that are tried. It covers 8 NUMA nodes, which is also kubelet's limit."""
_CACHED: Final = 4096


class Need(NamedTuple):
    """The hardware that one allocation requests."""

    gpu_thousandths: int
    exclusive_cpus: int
    bound_bytes: int = 0
    """The memory that goes with the exclusive CPUs. Without those, it does not count."""


_NOTHING: Final = Need(0, 0)


class Alignment(NamedTuple):
    """What a topology policy gives to a request."""

    gpus: GpuShare | None
    """None if it requests no GPUs, or if their places are unknown."""
    cpu_counts: Counts
    memory: BoundMemory | None


class Layout(Struct, frozen=True, cache_hash=True):
    """A node whose topology policy applies to its GPUs or its memory."""

    policy: str
    gpus: Gpus
    cpu_sizes: Counts
    memory_sizes: tuple[int, ...]

    @classmethod
    def of(cls, devices: Gpus, cpus: Cpus) -> Layout | None:
        """Return a node's layout, or None if it has no policy or knows the places of neither GPUs nor memory."""
        memory_sizes = cpus.memory_bytes if cpus.cores else ()
        if cpus.policy == "none" or not (devices.places or memory_sizes):
            return None
        return cls(cpus.policy, devices, CpuPool.of(cpus).sizes if cpus.cores else (), memory_sizes)

    def widths(self, need: Need) -> range:
        """Return the numbers of NUMA nodes that the policy lets a request span."""
        if self.policy == "single-numa-node":
            return range(1, 2)
        gpu_sizes = tuple(Counter(numa for numa, _ in self.gpus.places).values())
        if self.policy == "best-effort":
            return range(1, len(gpu_sizes) + len(self.cpu_sizes) + len(self.memory_sizes) + 1)
        cpu_width = span(self.cpu_sizes, need.exclusive_cpus)
        width = span(gpu_sizes, gpus.split_request(need.gpu_thousandths)[0]) if need.gpu_thousandths else cpu_width
        if (need.exclusive_cpus and cpu_width != width) or span(self.memory_sizes, need.bound_bytes) > width:
            return range(0)
        return range(width, width + 1)


class Hardware(Struct, frozen=True):
    """The free GPUs, exclusive CPUs and bindable memory of one node."""

    devices: Int64s
    """The free thousandths of each GPU."""
    cpus: CpuPool | None
    layout: Layout | None

    def must_align(self, need: Need) -> bool:
        """Return whether the policy applies to a request's GPUs or memory. `CpuPool` judges CPUs that come alone."""
        return self._aligned_part(need) is not _NOTHING

    def is_aligned(self, need: Need) -> bool:
        """Return whether the policy admits a request now, or does not apply to it."""
        return not self.must_align(need) or bool(_narrowest_sets(self._question(need)))

    def align(self, need: Need) -> Alignment | None:
        """Return what a request gets, or None if no policy applies to it or admits it."""
        if not self.must_align(need) or not self.is_aligned(need):
            return None
        question = self._question(need)
        numa_nodes, share = _choose(question)
        if self.cpus is None:
            return Alignment(share, (), None)
        within = self.cpus.with_free(free if numa in numa_nodes else 0 for numa, free in enumerate(self.cpus.free))
        near = [] if share is None else [question.layout.gpus.places[device][0] for device in share.devices]
        size_bytes = question.need.bound_bytes
        memory = BoundMemory(question.memory.with_memory(numa_nodes), size_bytes) if size_bytes else None
        return Alignment(share, within.split(need.exclusive_cpus, near), memory)

    def after(self, *needs: Need) -> Hardware:
        """Return what the requests leave, in order. One that does not fit yet leaves nothing that it waits for."""
        hardware = self
        for need in needs:
            hardware = hardware._take(need)
        return hardware

    def _take(self, need: Need) -> Hardware:
        devices, cpus, part = self.devices, self.cpus, self._aligned_part(need)
        if need.gpu_thousandths and not part.gpu_thousandths:
            devices = gpus.left_after(devices, need.gpu_thousandths)
        if part is _NOTHING:
            if cpus is not None and need.exclusive_cpus:
                cpus = cpus.after(need.exclusive_cpus)
        elif aligned := self.align(need):
            if aligned.gpus is not None:
                devices = self.released(aligned.gpus, (), None, -1).devices
            if cpus is not None:
                cpus = cpus.with_free(free - taken for free, taken in zip(cpus.free, aligned.cpu_counts, strict=True))
                cpus = cpus.released((), aligned.memory, -1)
        else:  # any NUMA node may be the first to have room. Without CPUs, nothing else can bind memory either
            if part.gpu_thousandths:
                devices = np.minimum(devices, 0)
            if cpus is not None and need.exclusive_cpus:
                cpus = cpus.with_free(0 for _ in cpus.free)
        return Hardware(devices, cpus, self.layout)

    def released(
        self, share: GpuShare | None, cpus: Iterable[int], memory: BoundMemory | None, sign: int = 1
    ) -> Hardware:
        """Return the hardware with an attempt's GPUs, CPU IDs and memory freed, or taken if `sign` is -1."""
        devices = self.devices
        if share is not None:
            devices = devices.copy()
            devices[list(share.devices)] += sign * share.thousandths
        return Hardware(devices, None if self.cpus is None else self.cpus.released(cpus, memory, sign), self.layout)

    def fit_count(self, need: Need, limit: int) -> int:
        """Return how many copies of a request fit, up to `limit`."""
        limit = gpus.fit_count(self.devices, need.gpu_thousandths, limit)
        if not self.must_align(need):
            if self.cpus is None or not need.exclusive_cpus:
                return limit
            return self.cpus.fit_count(need.exclusive_cpus, limit)
        hardware, count = self, 0
        while count < limit and hardware.is_aligned(need):
            hardware, count = hardware.after(need), count + 1
        return count

    def need_and_have(self, need: Need) -> tuple[str, str]:
        """Describe a request that is not aligned, and what each NUMA node has free."""
        question = self._question(need)
        need, layout = question.need, question.layout
        widths, wanted, free = layout.widths(need), [], []
        if need.gpu_thousandths:
            numa_count = max(len(question.free_cpus), *(numa + 1 for numa, _ in layout.gpus.places))
            usable = Counter(question.usable_gpus().values())
            wanted.append(f"{format_gpu(need.gpu_thousandths)} GPU")
            free.append(f"{' + '.join(str(usable[numa]) for numa in range(numa_count))} GPUs")
        if need.exclusive_cpus:
            wanted.append(f"{need.exclusive_cpus} exclusive CPU{'s' * (need.exclusive_cpus > 1)}")
            free.append(f"{' + '.join(map(str, question.free_cpus))} CPUs")
        if need.bound_bytes:
            wanted.append(f"{format_memory(need.bound_bytes)} memory")
            free.append(f"{question.memory.format_free(max(widths, default=0))} memory")
        if widths:
            where = f"in {widths[-1]} NUMA node{'s' * (widths[-1] > 1)}"
        else:
            where = "that need the same number of NUMA nodes"
        return f"{' and '.join(wanted)} {where} ({layout.policy})", f"{' and '.join(free)} free"

    def _aligned_part(self, need: Need) -> Need:
        """Return a request without what this node cannot align, or `_NOTHING` if no GPU and no memory is left."""
        if self.layout is None:
            return _NOTHING
        gpu_thousandths = need.gpu_thousandths if self.layout.gpus.places else 0
        cpu_count = 0 if self.cpus is None else need.exclusive_cpus  # otherwise it runs on shared CPUs
        bound_bytes = need.bound_bytes if cpu_count and self.layout.memory_sizes else 0
        return Need(gpu_thousandths, cpu_count, bound_bytes) if gpu_thousandths or bound_bytes else _NOTHING

    def _question(self, need: Need) -> _Question:
        assert self.layout is not None, "without a policy, every request is aligned"
        need = self._aligned_part(need)
        free_gpus = tuple(self.devices.tolist()) if need.gpu_thousandths else ()
        if self.cpus is None or not need.exclusive_cpus:
            return _Question(self.layout, need, free_gpus, (), MemoryPool())
        question = _Question(self.layout, need, free_gpus, self.cpus.free, self.cpus.memory)
        if self.layout.policy == "best-effort" and not _narrowest_sets(question):
            return replace(question, need=need._replace(bound_bytes=0))
        return question


class _Question(Struct, frozen=True):
    """All that an alignment depends on. Many nodes are alike, so the answers are cached."""

    layout: Layout
    need: Need
    free_gpus: tuple[int, ...]
    free_cpus: Counts
    memory: MemoryPool

    def usable_gpus(self) -> dict[int, int]:
        """Return the NUMA node of each GPU that has the requested share free."""
        if not self.need.gpu_thousandths:
            return {}
        _, share = gpus.split_request(self.need.gpu_thousandths)
        places = enumerate(self.layout.gpus.places)
        return {device: numa for device, (numa, _) in places if self.free_gpus[device] >= share}


@lru_cache(maxsize=_CACHED)
def _narrowest_sets(question: _Question) -> tuple[tuple[int, ...], ...]:
    """Return the smallest sets of NUMA nodes that hold the request and that the policy admits."""
    need, memory = question.need, question.memory
    gpu_count = gpus.split_request(need.gpu_thousandths)[0]
    free_gpus = Counter(question.usable_gpus().values())
    free_cpus = Counter(dict(enumerate(question.free_cpus)))
    with_memory = memory.with_memory(range(len(memory.sizes))) if need.bound_bytes else ()
    useful = dict.fromkeys([*(free_gpus + free_cpus), *with_memory])
    emptiest_first = sorted(useful, key=lambda numa: (-free_gpus[numa], -free_cpus[numa], numa))

    def holds_request(numa_nodes: tuple[int, ...]) -> bool:
        has_gpus = sum(free_gpus[numa] for numa in numa_nodes) >= gpu_count
        has_cpus = sum(free_cpus[numa] for numa in numa_nodes) >= need.exclusive_cpus
        return has_gpus and has_cpus and memory.free(numa_nodes) >= need.bound_bytes

    for width in question.layout.widths(need):
        candidates = islice(combinations(emptiest_first, width), _SETS_MAX)
        if fitting := tuple(filter(holds_request, candidates)):
            return fitting
    return ()


@lru_cache(maxsize=_CACHED)
def _choose(question: _Question) -> tuple[tuple[int, ...], GpuShare | None]:
    """Choose NUMA nodes and GPUs: the tightest fit for CPUs or a share, and otherwise by `gpus.best_connected`."""
    if not question.need.gpu_thousandths:
        free_cpus = Counter(dict(enumerate(question.free_cpus)))
        return min(_narrowest_sets(question), key=lambda numa_nodes: sum(free_cpus[numa] for numa in numa_nodes)), None
    topology, free, usable = question.layout.gpus, question.free_gpus, question.usable_gpus()
    count, share = gpus.split_request(question.need.gpu_thousandths)
    near = [numa for numa, left in enumerate(question.free_cpus) if left >= question.need.exclusive_cpus]
    weights = gpus.link_weights(topology)
    options = []
    for numa_nodes in _narrowest_sets(question):
        candidates = [device for device, numa in usable.items() if numa in numa_nodes]
        fullest = min(candidates, key=free.__getitem__)
        is_shared = free[fullest] < gpus.WHOLE
        chosen = (fullest,) if is_shared else gpus.best_connected(topology, candidates, count, near)
        rest = [device for device in usable if free[device] == gpus.WHOLE and device not in chosen]
        links, links_left = (int(weights[np.ix_(subset, subset)].sum()) for subset in (chosen, rest))
        options.append(((free[fullest], -links, -links_left), chosen, numa_nodes))
    _, chosen, numa_nodes = min(options)
    return numa_nodes, GpuShare(chosen, share)
