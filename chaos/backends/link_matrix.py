"""Sets of directed links."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import product

from cluster.faults.effects import Pair


class LinkMatrix:
    """The directed links of a cluster.

    Attributes:
        dialled: The (dialler, listener) pairs.
        pairs: Every direction in which traffic flows. A connection carries both.
    """

    def __init__(self, dialled: Iterable[Pair]) -> None:
        self.dialled = frozenset(dialled)
        self.pairs = tuple(sorted(self.dialled | {(b, a) for a, b in self.dialled}))

    def existing(self, pairs: Iterable[Pair]) -> list[Pair]:
        """Return the `pairs` that are links, sorted. For example, agents have no links to each other."""
        return sorted(set(pairs).intersection(self.pairs))


def is_allocation(name: str) -> bool:
    """Return whether the name is the ID of an allocation, such as ``default/etcd.0``, and not of a node."""
    return "/" in name


def towards(sources: Sequence[str], targets: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link from one of `sources` to one of `targets`."""
    return tuple((source, target) for source, target in product(sources, targets) if source != target)


def both_ways(left: Sequence[str], right: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link between two groups, in both directions."""
    return (*towards(left, right), *towards(right, left))
