"""Compute the routes between replicas from their measured round-trip times. No I/O.

Example:
    >>> delays = {"n1": {"n2": 1, "n3": None}, "n2": {"n1": 1, "n3": 1}, "n3": {"n1": None, "n2": 1}}
    >>> compute_routes("mesh", "n1", delays)
    {'n2': ('n1', 'n2'), 'n3': ('n1', 'n2', 'n3')}
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import combinations, pairwise

from msgspec import Struct

from cluster.config.settings import Topology

HOPS_MAX = 8
"""The most links that one message may cross. A ring of 15 replicas needs 7."""
HOP_COST_MS = 10
"""Added for each link of a route, so that a detour must save at least this much of the round trip."""
CHANGE_MS_MIN, CHANGE_SHARE_MIN = 5, 0.25
"""A measurement replaces the reported delay only if it differs by more than both thresholds."""
_NO_LINK_MS = 1 << 40

Path = tuple[str, ...]
"""The replicas that a message visits, from its origin to its destination."""
Delays = Mapping[str, Mapping[str, int | None]]
"""For each replica, its round-trip time in milliseconds to every member that it knows; None if the link is down."""
Graph = dict[str, dict[str, int]]
"""The round-trip time of each working link, in both directions."""


def compute_routes(topology: Topology, source: str, delays: Delays) -> dict[str, Path]:
    """Return the cheapest path of at most `HOPS_MAX` links from `source` to each replica that it can reach.

    ``star`` uses only the links of `source`, and ``ring`` only links between neighbours in `ring_order`. ``mesh`` may
    use any link. Its routes form a minimum spanning tree plus each further link that is cheaper than a detour.
    """
    graph = working_links(source, delays)
    if topology == "star":
        return {peer: (source, peer) for peer in graph[source]}
    paths = shortest_paths(graph, source)
    if topology == "ring":
        order = ring_order(graph, [source, *paths])
        ring: Graph = {node: {} for node in order}
        for one, other in pairwise((*order, order[0])):
            if other in graph[one]:
                ring[one][other] = ring[other][one] = graph[one][other]
        return shortest_paths(ring, source)
    return paths


def working_links(source: str, delays: Delays) -> Graph:
    """Return the links that messages from `source` may use.

    Both ends must report a link, so the last report of a dead replica does no harm. A replica that does not know
    `source` as a member is left out, because it would refuse the messages.
    """
    nodes = sorted([source, *(node for node in delays.get(source, ()) if source in delays.get(node, ()))])
    graph: Graph = {node: {} for node in nodes}
    for one, other in combinations(nodes, 2):
        there, back = delays[one].get(other), delays[other].get(one)
        if there is not None and back is not None:
            graph[one][other] = graph[other][one] = max(there, back)
    return graph


def shortest_paths(graph: Graph, source: str) -> dict[str, Path]:
    """Return the cheapest paths from `source`, by `HOPS_MAX` rounds of Bellman-Ford. Fewer links win a tie."""
    best: dict[str, tuple[int, Path]] = {source: (0, (source,))}
    changed = dict(best)
    for _ in range(HOPS_MAX):
        extended, changed = changed, {}
        for node, (cost_ms, path) in extended.items():
            for peer, delay_ms in graph[node].items():
                total_ms = cost_ms + delay_ms + HOP_COST_MS
                if peer not in best or total_ms < best[peer][0]:
                    best[peer] = changed[peer] = (total_ms, (*path, peer))
    return {node: best[node][1] for node in sorted(best) if node != source}


def ring_order(graph: Graph, nodes: Collection[str]) -> tuple[str, ...]:
    """Arrange the nodes in a short ring that avoids broken links, by the 2-opt heuristic (Croes, 1958).

    The search starts from the order of the IDs and ignores gains below `HOP_COST_MS`. So replicas with the same
    reports find the same ring, and on a fast network it is the order of the IDs.
    """
    order = sorted(nodes)

    def cost_ms(one: int, other: int) -> int:
        return graph[order[one]].get(order[other % len(order)], _NO_LINK_MS)

    improved = len(order) > 3
    while improved:
        improved = False
        for i, j in combinations(range(len(order)), 2):
            if cost_ms(i, j) + cost_ms(i + 1, j + 1) + HOP_COST_MS < cost_ms(i, i + 1) + cost_ms(j, j + 1):
                order[i + 1 : j + 1] = reversed(order[i + 1 : j + 1])
                improved = True
    return tuple(order)


def reported_delay_ms(previous_ms: int | None, measured_ms: int) -> int:
    """Return the delay to report for a link. Small changes are ignored, so that jitter does not move routes."""
    if previous_ms is None or abs(measured_ms - previous_ms) > max(CHANGE_MS_MIN, CHANGE_SHARE_MIN * previous_ms):
        return measured_ms
    return previous_ms


class PeerRoute(Struct, frozen=True):
    """How a replica reaches one peer.

    Attributes:
        via: The relays, in order; empty for the direct link.
        round_trip_ms: Measured end to end; None if the peer does not respond.
        direct: Whether the direct link works, even if it is not used.
    """

    to: str
    via: tuple[str, ...]
    round_trip_ms: float | None
    direct: bool
