from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Protocol, TypeVar

from scheduler.model import Taint

M = TypeVar("M", bound=Hashable)


class LabelledNode(Protocol):
    """A node with its labels and taints."""

    def all_labels(self) -> dict[str, str]:
        """Return the labels that selectors see."""
        ...

    def all_taints(self) -> tuple[Taint, ...]:
        """Return the taints that placement sees."""
        ...


class LabelTaintIndex:
    """Inverted indexes from labels and taints to node slots, derived from the registrations."""

    def __init__(self) -> None:
        self.labels: dict[tuple[str, str], dict[int, None]] = {}
        """(key, value) → slots."""
        self.taints: dict[Taint, dict[int, None]] = {}
        self.changes = 0
        """Counts changes."""
        self._by_slot: dict[int, tuple[tuple[tuple[str, str], ...], tuple[Taint, ...]]] = {}

    def put(self, slot: int, node: LabelledNode) -> None:
        """Replace the labels and taints of a node."""
        self._put(slot, tuple(node.all_labels().items()), node.all_taints())

    def drop(self, slot: int) -> None:
        """Remove a node."""
        self._put(slot, (), ())

    def _put(self, slot: int, labels: tuple[tuple[str, str], ...], taints: tuple[Taint, ...]) -> None:
        old_labels, old_taints = self._by_slot.get(slot, ((), ()))
        if (labels, taints) == (old_labels, old_taints):
            return
        self._by_slot[slot] = (labels, taints)
        self.changes += 1
        _reindex(self.labels, slot, old_labels, labels)
        _reindex(self.taints, slot, old_taints, taints)


def _reindex(index: dict[M, dict[int, None]], slot: int, old: Iterable[M], new: Iterable[M]) -> None:
    for key in old:
        holders = index[key]
        del holders[slot]
        if not holders:
            del index[key]
    for key in new:
        index.setdefault(key, {})[slot] = None
