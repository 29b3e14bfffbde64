from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import product

import msgspec

from chaos.sim.swarm.kinds import Fault

Pair = tuple[str, str]
"""A directed link: (source, destination)."""
LEADER = "leader"


def resolve_roles(fault: Fault, leader: str | None, replicas: Sequence[str]) -> Fault:
    """Replace the role ``leader`` with a machine name. Without a leader, use the first replica."""
    leader_name = leader if leader is not None else replicas[0]
    nodes = tuple(dict.fromkeys(leader_name if name == LEADER else name for name in fault.nodes))
    return msgspec.structs.replace(fault, nodes=nodes)


def links_of(fault: Fault, replicas: Sequence[str], agents: Sequence[str]) -> tuple[Pair, ...]:
    """Return the directed links that a network fault affects. Its roles must already be resolved."""
    machines = (*replicas, *agents)
    rest = [name for name in machines if name not in fault.nodes]
    match fault.kind:
        case "partition" | "flap" | "bridge":
            return both_ways(fault.nodes, fault.others)
        case "one-way-partition" | "cut":
            return towards(fault.nodes, fault.others)
        case "ring":
            return _ring(fault.nodes)
        case "isolate" | "reset" | "refuse":
            return both_ways(fault.nodes, rest)
        case "delay" | "loss" | "throttle":
            inside = [(a, b) for a in fault.nodes for b in fault.nodes if a != b]
            return (*both_ways(fault.nodes, rest), *inside)
        case "drop-inbound":
            return towards(rest, fault.nodes)
        case "drop-outbound":
            return towards(fault.nodes, rest)
        case "isolate-agents":
            return both_ways(agents, replicas)
    return ()


def link_names(pairs: Iterable[Pair], agents: Sequence[str]) -> list[str]:
    """Format links as ``from~to`` for the trace, omitting the unused links between agents."""
    return [f"{a}~{b}" for a, b in pairs if a not in agents or b not in agents]


def towards(sources: Sequence[str], targets: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link from one of `sources` to one of `targets`."""
    return tuple(product(sources, targets))


def both_ways(left: Sequence[str], right: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link between two groups, in both directions."""
    return (*towards(left, right), *towards(right, left))


def _ring(order: Sequence[str]) -> tuple[Pair, ...]:
    """Return all links except those between neighbours in the ring."""
    size = len(order)
    distances = {(a, b): abs(i - j) for i, a in enumerate(order) for j, b in enumerate(order) if a != b}
    return tuple(pair for pair, distance in distances.items() if distance not in (1, size - 1))
