"""Align a request's GPUs and exclusive CPUs with NUMA nodes, as kubelet's Topology Manager does.

Both must come from one set of NUMA nodes. The node's policy says how large that set may be:

    best-effort       as small as the free GPUs and CPUs allow
    restricted        as small as on an empty machine, for the GPUs and for the CPUs alike
    single-numa-node  one NUMA node

So `restricted` refuses GPUs that need two NUMA nodes together with CPUs that need only one, as kubelet does.

Under a policy, idle GPUs are not interchangeable, and the GPUs that a request gets depend on the free CPUs. Planners,
holds and apply therefore all use `Hardware`, which takes both in one step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from itertools import combinations, islice
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct

from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import Counts, CpuPool, span
from scheduler.engine.rules.selectors import Int64s
from scheduler.model.types import Cpus, Gpus, GpuShare
from scheduler.model.units import format_gpu

_SETS_MAX: Final = 70
"""The most sets of NUMA nodes of one size that are tried. It covers 8 NUMA nodes, which is also kubelet's limit."""
_CACHED: Final = 4096


class Need(NamedTuple):
    """The hardware that one allocation requests."""

    gpu_thousandths: int
    exclusive_cpus: int


class Layout(Struct, frozen=True, cache_hash=True):
    """A node whose topology policy applies to its GPUs."""

    policy: str
    gpus: Gpus
    cpu_sizes: Counts

    @classmethod
    def of(cls, devices: Gpus, cpus: Cpus) -> Layout | None:
        """Return a node's layout, or None if it has no policy or the places of its GPUs are unknown."""
        if cpus.policy == "none" or not devices.places:
            return None
        return cls(cpus.policy, devices, CpuPool.of(cpus).sizes if cpus.cores else ())

    def widths(self, need: Need) -> range:
        """Return the numbers of NUMA nodes that the policy lets a request with GPUs span."""
        if self.policy == "single-numa-node":
            return range(1, 2)
        gpu_sizes = tuple(Counter(numa for numa, _ in self.gpus.places).values())
        if self.policy == "best-effort":
            return range(1, len(gpu_sizes) + len(self.cpu_sizes) + 1)
        width = span(gpu_sizes, gpus.split_request(need.gpu_thousandths)[0])
        if need.exclusive_cpus and span(self.cpu_sizes, need.exclusive_cpus) != width:
            return range(0)
        return range(width, width + 1)


class Hardware(Struct, frozen=True):
    """The free GPUs and exclusive CPUs of one node."""

    devices: Int64s
    """The free thousandths of each GPU."""
    cpus: CpuPool | None
    layout: Layout | None

    def is_aligned(self, need: Need) -> bool:
        """Return whether the policy admits a request with GPUs now. `CpuPool` judges any other request."""
        if self.layout is None or not need.gpu_thousandths:
            return True
        return bool(_narrowest_sets(self._question(self.layout, need)))

    def align(self, need: Need) -> tuple[GpuShare, Counts] | None:
        """Return a request's GPUs and its CPUs by NUMA node, or None if no policy applies to it or admits it."""
        if self.layout is None or not need.gpu_thousandths or not self.is_aligned(need):
            return None
        numa_nodes, share = _choose(self._question(self.layout, need))
        if self.cpus is None:
            return share, ()
        within = self.cpus.with_free(free if numa in numa_nodes else 0 for numa, free in enumerate(self.cpus.free))
        near = [self.layout.gpus.places[device][0] for device in share.devices]
        return share, within.split(need.exclusive_cpus, near)

    def after(self, *needs: Need) -> Hardware:
        """Return what the requests leave, in order. One that does not fit yet leaves nothing that it waits for."""
        hardware = self
        for need in needs:
            hardware = hardware._take(need)
        return hardware

    def _take(self, need: Need) -> Hardware:
        devices, cpus = self.devices, self.cpus
        if self.layout is None or not need.gpu_thousandths:
            if need.gpu_thousandths:
                devices = gpus.left_after(devices, need.gpu_thousandths)
            if cpus is not None and need.exclusive_cpus:
                cpus = cpus.after(need.exclusive_cpus)
        elif aligned := self.align(need):
            share, counts = aligned
            devices = devices.copy()
            devices[list(share.devices)] -= share.thousandths
            if cpus is not None:
                cpus = cpus.with_free(free - taken for free, taken in zip(cpus.free, counts, strict=True))
        else:  # any NUMA node may be the first to have room
            devices = np.minimum(devices, 0)
            if cpus is not None and need.exclusive_cpus:
                cpus = cpus.with_free(0 for _ in cpus.free)
        return Hardware(devices, cpus, self.layout)

    def released(self, share: GpuShare | None, cpus: Iterable[int], sign: int = 1) -> Hardware:
        """Return the hardware with an attempt's GPUs and CPU IDs freed, or taken if `sign` is -1."""
        devices = self.devices
        if share is not None:
            devices = devices.copy()
            devices[list(share.devices)] += sign * share.thousandths
        return Hardware(devices, None if self.cpus is None else self.cpus.released(cpus, sign), self.layout)

    def fit_count(self, need: Need, limit: int) -> int:
        """Return how many copies of a request fit, up to `limit`."""
        if self.layout is None or not need.gpu_thousandths:
            if self.cpus is not None and need.exclusive_cpus:
                limit = self.cpus.fit_count(need.exclusive_cpus, limit)
            return gpus.fit_count(self.devices, need.gpu_thousandths, limit)
        hardware, count = self, 0
        while count < limit and hardware.is_aligned(need):
            hardware, count = hardware.after(need), count + 1
        return count

    def need_and_have(self, need: Need) -> tuple[str, str]:
        """Describe a request that is not aligned, and what each NUMA node has free."""
        assert self.layout is not None, "without a policy, every request is aligned"
        question = self._question(self.layout, need)
        cpu_count, widths = question.need.exclusive_cpus, self.layout.widths(question.need)
        wanted = f"{format_gpu(need.gpu_thousandths)} GPU"
        numa_count = max(len(question.free_cpus), *(numa + 1 for numa, _ in self.layout.gpus.places))
        usable = Counter(question.usable_gpus().values())
        free = f"{' + '.join(str(usable[numa]) for numa in range(numa_count))} GPUs"
        if cpu_count:
            wanted += f" and {cpu_count} exclusive CPU{'s' * (cpu_count > 1)}"
            free += f" and {' + '.join(map(str, question.free_cpus))} CPUs"
        if widths:
            wanted += f" in {widths[-1]} NUMA node{'s' * (widths[-1] > 1)}"
        else:
            wanted += " that need the same number of NUMA nodes"
        return f"{wanted} ({self.layout.policy})", f"{free} free"

    def _question(self, layout: Layout, need: Need) -> _Question:
        free_gpus = tuple(self.devices.tolist())
        if self.cpus is None or not need.exclusive_cpus:  # it runs on shared CPUs
            return _Question(layout, Need(need.gpu_thousandths, 0), free_gpus, ())
        return _Question(layout, need, free_gpus, self.cpus.free)


class _Question(Struct, frozen=True):
    """All that an alignment depends on. Many nodes are alike, so the answers are cached."""

    layout: Layout
    need: Need
    free_gpus: tuple[int, ...]
    free_cpus: Counts

    def usable_gpus(self) -> dict[int, int]:
        """Return the NUMA node of each GPU that has the requested share free."""
        _, share = gpus.split_request(self.need.gpu_thousandths)
        places = enumerate(self.layout.gpus.places)
        return {device: numa for device, (numa, _) in places if self.free_gpus[device] >= share}


@lru_cache(maxsize=_CACHED)
def _narrowest_sets(question: _Question) -> tuple[tuple[int, ...], ...]:
    """Return the smallest sets of NUMA nodes that hold the request and that the policy admits."""
    gpu_count, _ = gpus.split_request(question.need.gpu_thousandths)
    free_gpus = Counter(question.usable_gpus().values())
    free_cpus = Counter(dict(enumerate(question.free_cpus)))
    emptiest_first = sorted(free_gpus + free_cpus, key=lambda numa: (-free_gpus[numa], -free_cpus[numa], numa))

    def holds_request(numa_nodes: Iterable[int]) -> bool:
        has_gpus = sum(free_gpus[numa] for numa in numa_nodes) >= gpu_count
        return has_gpus and sum(free_cpus[numa] for numa in numa_nodes) >= question.need.exclusive_cpus

    for width in question.layout.widths(question.need):
        candidates = islice(combinations(emptiest_first, width), _SETS_MAX)
        if fitting := tuple(filter(holds_request, candidates)):
            return fitting
    return ()


@lru_cache(maxsize=_CACHED)
def _choose(question: _Question) -> tuple[tuple[int, ...], GpuShare]:
    """Choose NUMA nodes and GPUs: the tightest fit for a share, and otherwise as `gpus.best_connected` ranks them."""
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
