from __future__ import annotations

from collections.abc import Mapping

Usage = tuple[int, int, int]
"""(cumulative CPU in ns, current memory in bytes, current number of PIDs)"""

WORKLOADS_MAX = 4096
"""Maximum workloads listed in one heartbeat. The node total includes all of them."""


class UsageTracker:
    """Track resource usage per allocation and per node, for heartbeats.

    The node's CPU counter includes exited attempts, so that a rate derived from it is never negative.
    """

    def __init__(self) -> None:
        self._last: dict[str, Usage] = {}
        self._ended_cpu_ns = 0

    def update(self, sample: Mapping[str, Usage]) -> None:
        """Record a sample of all live workloads. A missing entry or a lower CPU counter means an attempt exited."""
        for allocation, (cpu_ns, _, _) in self._last.items():
            if allocation not in sample or sample[allocation][0] < cpu_ns:
                self._ended_cpu_ns += cpu_ns
        self._last = {allocation: sample[allocation] for allocation in sorted(sample)}

    def by_allocation(self) -> dict[str, Usage]:
        """Return the usage of the first `WORKLOADS_MAX` allocations, by name."""
        return {name: self._last[name] for name in list(self._last)[:WORKLOADS_MAX]}

    def node(self) -> tuple[int, int]:
        """Return the node's total (cpu_ns, memory_bytes)."""
        cpu_ns = self._ended_cpu_ns + sum(usage[0] for usage in self._last.values())
        return cpu_ns, sum(usage[1] for usage in self._last.values())
