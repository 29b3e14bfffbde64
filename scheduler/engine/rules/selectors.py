"""Label selectors, node affinity and topology domains.

Requirements use Kubernetes' six operators and can be matched against one set of labels or all nodes at once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cached_property
from typing import Final

import numpy as np
from numpy.typing import NDArray

from scheduler.model.types import (
    LABEL_KEY_PATTERN,
    LABEL_VALUE_PATTERN,
    NodeTerm,
    Requirement,
    WeightedNodeTerm,
)
from scheduler.model.units import whole_number

Mask = NDArray[np.bool_]
Int64s = NDArray[np.int64]
Int32s = NDArray[np.int32]
ByResource = Sequence[Int64s] | Int64s
"""One array over the nodes for each resource."""
NodeSlots = Mapping[int, object]
"""The slots of the nodes that have a label or taint."""
LabelIndex = Mapping[tuple[str, str], NodeSlots]
"""(key, value) -> the nodes with that label."""

NODE_NAME: Final = "metadata.name"
MASKS_MAX: Final = 256
_KEY: Final = re.compile(LABEL_KEY_PATTERN)
_VALUE: Final = re.compile(LABEL_VALUE_PATTERN)


def _is_valid(requirement: Requirement) -> bool:
    operator, values = requirement.operator, requirement.values
    if not _KEY.fullmatch(requirement.key) or not all(map(_VALUE.fullmatch, values)):
        return False
    if operator in ("In", "NotIn"):
        return bool(values)
    if operator in ("Exists", "DoesNotExist"):
        return not values
    return operator in ("Gt", "Lt") and len(values) == 1 and whole_number(values[0]) is not None


def mask_of(slots_with: NodeSlots, count: int) -> Mask:
    """Convert slots to a mask over `count` nodes."""
    mask = np.zeros(count, dtype=bool)
    if slots_with:
        mask[np.fromiter(slots_with, dtype=np.int64, count=len(slots_with))] = True
    return mask


def match_requirement(requirement: Requirement, topology: Topology) -> Mask:
    """Return the nodes that satisfy the requirement."""
    key, operator = requirement.key, requirement.operator
    if operator in ("Exists", "DoesNotExist"):
        return topology.domains(key) >= 0 if operator == "Exists" else topology.domains(key) < 0
    if operator in ("Gt", "Lt"):
        is_number, numbers = topology.numbers(key)
        bound = whole_number(requirement.values[0]) or 0
        return is_number & (numbers > bound if operator == "Gt" else numbers < bound)
    listed = np.zeros(len(topology), dtype=bool)
    slots = [slot for value in dict.fromkeys(requirement.values) for slot in topology.labels.get((key, value), ())]
    listed[slots] = True
    return listed if operator == "In" else ~listed


class Topology:
    """The domain of each node by label key. Results are cached, so create a new topology when a label changes.

    Jobs can name any key, so nothing is cached for a key that no node has.
    """

    def __init__(self, labels: LabelIndex, count: int) -> None:
        self.labels = labels
        self._count = count
        self._domains: dict[str, Int64s] = {}
        self._values: dict[str, NDArray[np.str_]] = {}
        self._numbers: dict[str, tuple[Mask, Int64s]] = {}
        self._masks: dict[Hashable, Mask] = {}
        self._members: dict[int, tuple[Int64s, list[Int64s]]] = {}
        """`id` of a result of `domains` -> (that result, the nodes of each domain)."""
        self._per_node = np.arange(count, dtype=np.int64)

    def __len__(self) -> int:
        return self._count

    @cached_property
    def by_key(self) -> Mapping[str, Mapping[str, NodeSlots]]:
        """The nodes by label key and value."""
        found: dict[str, dict[str, NodeSlots]] = {}
        for (key, value), slots_with in self.labels.items():
            found.setdefault(key, {})[value] = slots_with
        return found

    def per_node(self) -> Int64s:
        """Like `domains`, with each node as its own domain."""
        return self._per_node

    def domains(self, key: str) -> Int64s:
        """Return each node's domain for a label key, numbered from 0. Nodes without the label get -1."""
        key = key if key in self.by_key else ""
        domain_of = self._domains.get(key)
        if domain_of is None:
            groups = self.by_key.get(key, {}).values()
            domain_of = self._domains[key] = np.full(self._count, -1, dtype=np.int64)
            numbers = [number for number, slots_with in enumerate(groups) for _ in slots_with]
            domain_of[[slot for slots_with in groups for slot in slots_with]] = numbers
        return domain_of

    def numbers(self, key: str) -> tuple[Mask, Int64s]:
        """Return the nodes whose value for a label key is a whole number, and each node's number or 0."""
        key = key if key in self.by_key else ""
        if key not in self._numbers:
            parsed = [*map(whole_number, self.by_key.get(key, ())), None]  # the last is for the domain -1
            is_number = np.array([number is not None for number in parsed])
            numbers = np.array([number or 0 for number in parsed], dtype=np.int64)
            self._numbers[key] = is_number[self.domains(key)], numbers[self.domains(key)]
        return self._numbers[key]

    def cached_mask(self, name: Hashable, make: Callable[[], Mask]) -> Mask:
        """Return the read-only mask that `make` computes from node labels, cached under `name`."""
        mask = self._masks.get(name)
        if mask is None:
            if len(self._masks) >= MASKS_MAX:
                del self._masks[next(iter(self._masks))]
            mask = self._masks[name] = make()
        return mask

    def nodes_in(self, domain_of: Int64s, chosen: Sequence[int]) -> Int64s:
        """Return the nodes in the `chosen` domains, ascending. `domain_of` is a result of `domains`."""
        kept = self._members.get(id(domain_of))
        if kept is None:
            order = np.argsort(domain_of, kind="stable")
            ends = np.searchsorted(domain_of[order], np.arange(int(domain_of.max(initial=-1)) + 1))
            # The first part holds the nodes without a domain. Keeping `domain_of` prevents the reuse of its `id`.
            kept = self._members[id(domain_of)] = domain_of, np.split(order, ends)[1:]
        _, nodes_by_domain = kept
        if len(chosen) == 1:
            return nodes_by_domain[chosen[0]]
        return np.sort(np.concatenate([nodes_by_domain[domain] for domain in chosen] or [np.zeros(0, dtype=np.int64)]))

    def values(self, key: str) -> NDArray[np.str_]:
        """Return each node's value for a label key, or "" if it has none."""
        key = key if key in self.by_key else ""
        if key not in self._values:
            self._values[key] = np.array([*self.by_key.get(key, ()), ""], dtype=np.str_)[self.domains(key)]
        return self._values[key]


def match_term(term: NodeTerm, names: Sequence[str], topology: Topology) -> Mask:
    """Return the nodes that match all expressions of a term. An empty or invalid term matches none."""
    count = len(names)
    if not (term.match_expressions or term.match_fields) or not _is_valid_term(term):
        return np.zeros(count, dtype=bool)
    mask = np.ones(count, dtype=bool)
    for requirement in term.match_expressions:
        mask &= match_requirement(requirement, topology)
    for field in term.match_fields:
        mask &= _match_field(field, names)
    return mask


def required_node_affinity(terms: Sequence[NodeTerm] | None, names: Sequence[str], topology: Topology) -> Mask:
    """Return the nodes that match any term. `None` matches all nodes, an empty list none."""
    if terms is None:
        return np.ones(len(names), dtype=bool)
    mask = np.zeros(len(names), dtype=bool)
    for term in terms:
        mask |= match_term(term, names, topology)
    return mask


def preferred_node_affinity(terms: Sequence[WeightedNodeTerm], names: Sequence[str], topology: Topology) -> Int64s:
    """Return, for each node, the total weight of the terms that it matches."""
    total = np.zeros(len(names), dtype=np.int64)
    for weighted in terms:
        total += weighted.weight * match_term(weighted.preference, names, topology)
    return total


def _is_valid_term(term: NodeTerm) -> bool:
    fields_ok = all(len(field.values) == 1 and field.operator in ("In", "NotIn") for field in term.match_fields)
    return fields_ok and all(map(_is_valid, term.match_expressions))


def _match_field(requirement: Requirement, names: Sequence[str]) -> Mask:
    """Match a `matchFields` requirement. Every field other than the node name is empty."""
    known = names if requirement.key == NODE_NAME else [""] * len(names)
    same = np.fromiter(map(requirement.values[0].__eq__, known), dtype=bool, count=len(names))
    return same if requirement.operator == "In" else ~same
