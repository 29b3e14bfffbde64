"""Choose the workloads to evict when a node is about to run out of PIDs. Does no I/O.

The kernel limits all workloads together to the node's capacity. Their own limits may add up to more, and lowering one
takes no PID back. Like kubelet, the agent therefore evicts workloads that use more than they requested. Dividing the
spare PIDs in advance was rejected: on a node with many small workloads, none could reach its limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

PRESSURE_PERCENT: Final = 80
"""How much of the spare capacity workloads may use beyond their requests. The rest lets others grow between samples.

Use within a request does not count, or one large workload could get all that exceed theirs evicted.
"""


def evictions(used: Mapping[str, tuple[int, int]], capacity: int) -> list[str]:
    """Return the workloads to evict, given (PIDs in use, PIDs requested) by ``namespace/name``.

    Each is the one furthest above its request, in the namespace that is furthest above its requests.
    """
    within_requests = sum(min(pids, request) for pids, request in used.values())
    allowed = within_requests + (capacity - within_requests) * PRESSURE_PERCENT // 100
    surplus = sum(pids for pids, _ in used.values()) - allowed
    if surplus <= 0:
        return []
    excess: Counter[str] = Counter()
    candidates: dict[str, list[tuple[int, str]]] = {}
    for over, name in sorted((pids - request, name) for name, (pids, request) in used.items() if pids > request):
        namespace = name.partition("/")[0]
        excess[namespace] += over
        candidates.setdefault(namespace, []).append((over, name))
    evicted = []
    while surplus > 0 and excess.total():
        [(namespace, _)] = excess.most_common(1)
        over, name = candidates[namespace].pop()
        excess[namespace] -= over
        surplus -= used[name][0]
        evicted.append(name)
    return evicted
