"""Count the memory that is bound to NUMA nodes, as kubelet's Memory Manager does.

``cpuset.mems`` confines a workload to a set of NUMA nodes, but does not limit what it takes from each. A workload on
nodes 0 and 1 could use up the memory of another that has only node 0. So memory is counted by set, and the sets that
are in use never overlap. Source: Kubernetes KEP-1769.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from scheduler.model.types import BoundMemory
from scheduler.model.units import format_memory

NumaSet = tuple[int, ...]
"""NUMA nodes in ascending order."""


class MemoryPool(Struct, frozen=True):
    """The memory of one node, in bytes."""

    sizes: tuple[int, ...] = ()
    """By NUMA node. Empty if the node binds no memory."""
    bound: tuple[tuple[NumaSet, int], ...] = ()
    """How much is bound to each set that is in use, sorted by set."""

    def with_memory(self, numa_nodes: Iterable[int]) -> NumaSet:
        """Return the NUMA nodes that have any memory. The kernel refuses the others in ``cpuset.mems``."""
        return tuple(sorted(numa for numa in numa_nodes if numa < len(self.sizes) and self.sizes[numa]))

    def free(self, numa_nodes: Iterable[int]) -> int:
        """Return how much more can be bound to exactly these NUMA nodes."""
        wanted = self.with_memory(numa_nodes)
        free = sum(self.sizes[numa] for numa in wanted)
        for in_use, size_bytes in self.bound:
            if in_use == wanted:
                free -= size_bytes
            elif any(numa in wanted for numa in in_use):
                return 0
        return max(0, free)

    def released(self, memory: BoundMemory, sign: int = 1) -> MemoryPool:
        """Return the pool with this memory freed, or taken if `sign` is -1."""
        bound = dict(self.bound)
        bound[memory.numa_nodes] = bound.get(memory.numa_nodes, 0) - sign * memory.size_bytes
        return MemoryPool(self.sizes, tuple(sorted(item for item in bound.items() if item[1])))

    def sets(self) -> list[NumaSet]:
        """Return the sets that are in use, and each other NUMA node alone."""
        in_use = [numa_nodes for numa_nodes, _ in self.bound]
        unused = [numa for numa in range(len(self.sizes)) if not any(numa in numa_nodes for numa_nodes in in_use)]
        return sorted([*in_use, *((numa,) for numa in unused)])

    def format_free(self, width: int) -> str:
        """Describe the free memory to a request that spans `width` NUMA nodes, such as ``3Gi + 4Gi``."""
        parts, in_use = [], dict(self.bound)
        for numa_nodes in self.sets():
            count, text = len(numa_nodes), format_memory(self.free(numa_nodes))
            if numa_nodes in in_use and count != width:
                text += f" (only for allocations in {count} NUMA node{'s' * (count > 1)})"
            parts.append(text)
        return " + ".join(parts)
