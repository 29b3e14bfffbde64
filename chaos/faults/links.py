"""Which links each shape of network fault affects."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations, product

from skerry.base.effects import Pair


def affected_links(
    kind: str, groups: Sequence[Sequence[str]], replicas: Sequence[str], agents: Sequence[str]
) -> tuple[Pair, ...]:
    """Return the directed links that a network fault affects.

    Args:
        kind: The name of a network fault.
        groups: The sides of a partition, or the senders and the receivers, or the target alone.
        replicas: All replicas.
        agents: All agents.
    """
    nodes = groups[0]
    rest = [name for name in (*replicas, *agents) if name not in nodes]
    match kind:
        case "partition" | "flap" | "bridge":
            return tuple(pair for left, right in combinations(groups, 2) for pair in both_ways(left, right))
        case _ if len(groups) > 1:
            return tuple(pair for left, right in combinations(groups, 2) for pair in towards(left, right))
        case "ring":
            return _ring(nodes)
        case "isolate" | "isolate-agents" | "refuse":
            return both_ways(nodes, rest)
        case "drop-inbound":
            return towards(rest, nodes)
        case "drop-outbound":
            return towards(nodes, rest)
    return (*both_ways(nodes, rest), *towards(nodes, nodes))


def workload_links(kind: str, groups: Sequence[Sequence[str]], agents: Sequence[str]) -> tuple[Pair, ...]:
    """Return the links between workloads that a network fault affects, sorted.

    Each end is an allocation, or an agent that stands for all workloads of its node. So an allocation that is the
    target of `isolate` is cut from every agent, including its own, and thereby from workloads that start later.
    """
    if kind != "ring" and len(groups) == 1:
        allocations = [name for name in groups[0] if is_allocation(name)]
        nodes = [name for name in groups[0] if not is_allocation(name)]
        # The links to the agents already cover the links between two targets.
        pairs = [pair for name in allocations for pair in affected_links(kind, [[name]], (), agents)]
        pairs += affected_links(kind, [nodes], (), agents)
    else:
        pairs = list(affected_links(kind, groups, (), agents))
    known = set(agents)
    links = {pair for pair in pairs if all(end in known or is_allocation(end) for end in pair)}
    return tuple(sorted(links))


def is_allocation(name: str) -> bool:
    """Return whether the name is the ID of an allocation, such as ``default/etcd.0``, and not of a node."""
    return "/" in name


def towards(sources: Sequence[str], targets: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link from one of `sources` to one of `targets`."""
    return tuple((source, target) for source, target in product(sources, targets) if source != target)


def both_ways(left: Sequence[str], right: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link between two groups, in both directions."""
    return (*towards(left, right), *towards(right, left))


def _ring(order: Sequence[str]) -> tuple[Pair, ...]:
    """Return all links except the links between neighbours in the ring."""
    size = len(order)
    distances = {(a, b): abs(i - j) for i, a in enumerate(order) for j, b in enumerate(order) if a != b}
    return tuple(pair for pair, distance in distances.items() if distance not in (1, size - 1))
