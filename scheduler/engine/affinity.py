from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from scheduler.engine.selectors import NODE_NAME, Mask, Int64s, LabelIndex, first_requirement_error, match_requirement
from scheduler.model import NodeTerm, Requirement, WeightedNodeTerm


def match_term(term: NodeTerm, names: Sequence[str], labels: LabelIndex) -> Mask:
    """Return the nodes that match all expressions of a term. An empty or invalid term matches none."""
    count = len(names)
    if not (term.match_expressions or term.match_fields) or _term_error(term):
        return np.zeros(count, dtype=bool)
    mask = np.ones(count, dtype=bool)
    for requirement in term.match_expressions:
        mask &= match_requirement(requirement, labels, count)
    for field in term.match_fields:
        mask &= _match_field(field, names)
    return mask


def required_node_affinity(terms: Sequence[NodeTerm] | None, names: Sequence[str], labels: LabelIndex) -> Mask:
    """Return the nodes that match any term. `None` matches all nodes, an empty list none."""
    if terms is None:
        return np.ones(len(names), dtype=bool)
    mask = np.zeros(len(names), dtype=bool)
    for term in terms:
        mask |= match_term(term, names, labels)
    return mask


def preferred_node_affinity(terms: Sequence[WeightedNodeTerm], names: Sequence[str], labels: LabelIndex) -> Int64s:
    """Return, for each node, the total weight of the terms that it matches."""
    total = np.zeros(len(names), dtype=np.int64)
    for weighted in terms:
        total += weighted.weight * match_term(weighted.preference, names, labels)
    return total


def _term_error(term: NodeTerm) -> str:
    fields = (
        f"{field.key} takes In or NotIn, with one value"
        for field in term.match_fields
        if len(field.values) != 1 or field.operator not in ("In", "NotIn")
    )
    return first_requirement_error(term.match_expressions) or next(fields, "")


def _match_field(requirement: Requirement, names: Sequence[str]) -> Mask:
    """Match a `matchFields` requirement. Every field other than the node name is empty."""
    known = names if requirement.key == NODE_NAME else [""] * len(names)
    same = np.array([name == requirement.values[0] for name in known], dtype=bool)
    return same if requirement.operator == "In" else ~same
