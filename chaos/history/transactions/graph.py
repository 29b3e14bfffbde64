"""Build the graph of dependencies between transactions, and find short cycles in it.

Nodes below the number of transactions are transactions. The others are *relays*: where each of m transactions precedes
each of n, a relay between them needs m + n edges rather than m * n.

Snapshot isolation allows exactly the cycles with two `rw` edges in a row (Cerone and Gotsman, "Analysing Snapshot
Isolation", PODC 2016). `Graph.split` gives each transaction a node for its snapshot and one for its commit. Only the
forbidden cycles remain cycles then.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from chaos.history.transactions.versions import Key, Versions

if TYPE_CHECKING:
    from rustworkx import PyDiGraph

Kind = Literal["ww", "wr", "rw", "realtime", "self"]

COSTS: Final[dict[Kind, int]] = {"self": 0, "ww": 1, "wr": 1, "realtime": 2, "rw": 4}
"""The cheapest cycle is shown. One with fewer `rw` edges is a more severe anomaly."""
SHORT_COST: Final = 9
STEPS_MIN: Final = 2000
STEPS_PER_EDGE: Final = 2
"""The step limits of the search for a shorter cycle. They never affect whether a cycle is found."""


class Edge(Struct, frozen=True, gc=False):
    """`source` must precede `target`.

    Attributes:
        kind: The target appended after the source (`ww`), read its append (`wr`), appended what the source's read
            lacks (`rw`), or began after it ended (`realtime`). `self` leads from a snapshot to its commit.
        version: The length of the list between the two. None in a `ww` edge means that the order is an assumption.
    """

    source: int
    target: int
    kind: Kind
    key: Hashable = None
    version: int | None = None


class Graph:
    """The dependencies that hold in every execution that explains the history."""

    def __init__(self, versions: Versions) -> None:
        self._versions = versions
        self._count = len(versions.calls)
        self._relays = itertools.count(self._count)

    def data_edges(self) -> Iterator[Edge]:
        """Yield the `ww`, `wr` and `rw` edges."""
        for name, key in self._versions.ordered.items():
            yield from (edge for edge in self._key_edges(name, key) if edge.source != edge.target)

    def _key_edges(self, name: Hashable, key: Key) -> Iterator[Edge]:
        writers = [key.writer[element] for element in key.longest.elements]
        end = len(writers)
        for version in range(1, end):
            yield Edge(writers[version - 1], writers[version], "ww", name, version)
        if writers:
            yield from (Edge(writers[-1], writer, "ww", name, end) for writer in key.unread)
        relay, unread, updater = next(self._relays), set(key.unread), None
        for read in key.reads:
            version = read.version
            if read.own_count:  # it shows only where the reader's appends are, as the `ww` edges do
                continue
            if version:
                yield Edge(writers[version - 1], read.reader, "wr", name, version)
            if version < end:
                yield Edge(read.reader, writers[version], "rw", name, version)
            elif read.reader in unread:
                updater = read.reader
            elif unread:
                yield Edge(read.reader, relay, "rw", name, end)
        # The relay would lead an updater back to itself. One updater is enough, since two are an anomaly already.
        for source in (relay,) if updater is None else (relay, updater):
            yield from (Edge(source, writer, "rw", name, end) for writer in key.unread)

    def realtime_edges(self) -> Iterator[Edge]:
        """Lead from each acknowledged transaction to all that began later, through a chain of relays."""
        calls = self._versions.calls
        ends = sorted(((call.end, number) for number, call in enumerate(calls) if call.outcome == "ok"), reverse=True)
        relay = next(self._relays)
        for number, call in enumerate(calls):
            if call.outcome == "fail":
                continue
            if ends and ends[-1][0] < call.start:
                previous, relay = relay, next(self._relays)
                yield Edge(previous, relay, "realtime")
            while ends and ends[-1][0] < call.start:
                yield Edge(ends.pop()[1], relay, "realtime")
            yield Edge(relay, number, "realtime")

    def split(self, edges: Sequence[Edge], *, allow_skew: bool = True) -> list[Edge]:
        """Return the edges between snapshots (node 2n) and commits (node 2n + 1). A relay has only the first node.

        Without `allow_skew`, so does a transaction, and every cycle remains one.
        """
        split_below = self._count if allow_skew else 0
        nodes = sorted({edge.source for edge in edges if edge.source < split_below})
        result = [Edge(2 * node, 2 * node + 1, "self") for node in nodes]
        for edge in edges:
            from_commit = edge.kind != "rw" and edge.source < split_below
            to_commit = edge.kind == "rw" and edge.target < split_below
            result.append(replace(edge, source=2 * edge.source + from_commit, target=2 * edge.target + to_commit))
        return result

    def join(self, cycle: Sequence[Edge]) -> list[Edge]:
        """Turn a cycle of `split` edges that starts at a transaction into a cycle of distinct transactions."""
        path: list[Edge] = []
        positions: dict[int, int] = {}
        loop: list[Edge] = []
        source = cycle[0].source // 2
        for edge in cycle:
            target = edge.target // 2
            if edge.kind == "self" or target >= self._count:
                continue
            positions[source] = len(path)
            path.append(replace(edge, source=source, target=target))
            source = target
            if target in positions:
                # If a transaction is passed twice, one of the two loops is a forbidden cycle by itself.
                loop = path[positions[target] :]
                if not loop[0].kind == loop[-1].kind == "rw":
                    break
                for _ in loop:
                    del positions[path.pop().source]
        return loop

    def cycles(self, edges: Sequence[Edge], *, allow_skew: bool) -> Iterator[list[Edge]]:
        """Yield a short cycle from each strongly connected component, the most severe kinds first."""
        stages = [({"ww"}, False), ({"ww", "wr"}, False), ({"ww", "wr", "rw"}, True)]
        if not allow_skew:
            stages.append(({"ww", "wr", "rw"}, False))
        if any(edge.kind == "realtime" for edge in edges):
            stages += [({*kinds, "realtime"}, skew) for kinds, skew in stages]
        reported: set[int] = set()
        for kinds, skew in stages:
            # Without the transactions of the cycles so far, a component can still show another anomaly.
            selected = [edge for edge in edges if edge.kind in kinds and edge.source not in reported]
            for component in components(self.split(selected, allow_skew=skew)):
                cycle = self.join(_CycleSearch(component, 2 * self._count).cheapest())
                reported.update(edge.source for edge in cycle)
                yield cycle


def digraph(edges: Iterable[Edge]) -> PyDiGraph[Any, None]:
    """Return the edges as a graph in which each node's index is its number."""
    import rustworkx  # noqa: PLC0415 - it loads NumPy, which the other models do not need

    graph: PyDiGraph[Any, None] = rustworkx.PyDiGraph()
    graph.extend_from_edge_list([(edge.source, edge.target) for edge in edges])
    return graph


def components(edges: Sequence[Edge]) -> list[list[Edge]]:
    """Return the edges within each strongly connected component. These are the edges that lie on a cycle."""
    import rustworkx  # noqa: PLC0415

    graph = digraph(edges)
    if rustworkx.is_directed_acyclic_graph(graph):
        return []
    component_of = [0] * graph.num_nodes()
    for number, nodes in enumerate(rustworkx.strongly_connected_components(graph)):
        for node in nodes:
            component_of[node] = number
    inner: dict[int, list[Edge]] = defaultdict(list)
    for edge in edges:
        if component_of[edge.source] == component_of[edge.target]:
            inner[component_of[edge.source]].append(edge)
    return list(inner.values())


def anomaly_name(cycle: Sequence[Edge]) -> str:
    """Return Elle's name for a cycle of transactions."""
    kinds = [edge.kind for edge in cycle]
    if "rw" not in kinds:
        name = "G1c" if "wr" in kinds else "G0"
    elif kinds.count("rw") == 1:
        name = "G-single"
    else:
        name = "G2-item" if ("rw", "rw") in itertools.pairwise([*kinds, kinds[0]]) else "G-nonadjacent"
    return f"{name}-realtime" if "realtime" in kinds else name


class _CycleSearch:
    """Dijkstra's algorithm from many nodes of one component. The library's would cost the whole graph for each."""

    def __init__(self, edges: Sequence[Edge], first_relay: int) -> None:
        self._first_relay = first_relay
        self._steps_max = STEPS_MIN + STEPS_PER_EDGE * len(edges)
        self._steps = 0
        self._outgoing: dict[int, list[Edge]] = defaultdict(list)
        for edge in edges:
            self._outgoing[edge.source].append(edge)
        # Each cycle is sought from its lowest node. The lowest node of all is sure to have one.
        self._starts = sorted({edge.target for edge in edges if edge.target < min(edge.source, first_relay)})

    def cheapest(self) -> list[Edge]:
        best: list[Edge] = []
        # Looking only for short cycles is fast, so it gets through far more of a huge component.
        for first_limit in (SHORT_COST, math.inf):
            self._steps, limit = 0, first_limit
            for start in self._starts:
                if cycle := self._through(start, limit):
                    best, limit = cycle, sum(map(self._cost, cycle))
                if self._steps > self._steps_max:
                    break
            if best:
                break
        return best

    def _cost(self, edge: Edge) -> int:
        return COSTS[edge.kind] if edge.source < self._first_relay else 0

    def _through(self, start: int, limit: float) -> list[Edge]:
        queue = [(0, start)]
        costs: dict[int, int] = {}
        via: dict[int, Edge] = {}
        while queue:
            cost, node = heapq.heappop(queue)
            if node == start and via:
                return path_to(start, start, via)
            if cost > costs.get(node, 0):
                continue
            self._steps += len(self._outgoing[node])
            for edge in self._outgoing[node]:
                total = cost + self._cost(edge)
                if edge.target >= start and total < costs.get(edge.target, limit):
                    costs[edge.target], via[edge.target] = total, edge
                    heapq.heappush(queue, (total, edge.target))
        return []


def path_to(end: int, start: int, via: dict[int, Edge]) -> list[Edge]:
    """Return the path of a search from `start`, given the edge by which it reached each node."""
    path = [via[end]]
    while path[-1].source != start:
        path.append(via[path[-1].source])
    return path[::-1]
