from __future__ import annotations

from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine import between, filters, profiles, scores, ties
from scheduler.engine.groups import WorkloadIndex
from scheduler.engine.selectors import Mask, Int64s
from scheduler.engine.world import PlacementRequest, ClusterView


class Decision(Struct, frozen=True):
    """The chosen node. `slot` and `node` are None if no node fits."""

    slot: int | None
    node: str | None
    score: int


NO_NODE: Final = Decision(None, None, -1)


def place(view: ClusterView, request: PlacementRequest) -> Decision:
    """Choose the best node for one request, without any cache."""
    fits = filters.verdicts(view, request, view.used) == filters.FITS
    if not fits.any():
        return NO_NODE
    preferred = preference_scores(view, request, fits)
    total = profiles.totals(view, request, view.used, preferred)
    slot = ties.first_best(np.where(fits, total, scores.NO_FIT), ties.tie_break_start(request.allocation, len(view)))
    divisor = profiles.profile_of(view, request).divisor(len(preferred))
    return Decision(slot, view.names[slot], int(total[slot]) // divisor)


def preference_scores(view: ClusterView, request: PlacementRequest, fits: Mask) -> dict[str, Int64s]:
    """Return the score parts for the request's own preferences. Most requests have none."""
    nodes = filters.node_metadata(view)
    found = between.node_preference_scores(nodes, request, scores.UNIT) | profiles.gpu_packing(view, request)
    if between.has_workload_rules(request.rules):
        found |= between.workload_preference_scores(
            nodes, request, view.workloads or WorkloadIndex(), fits, scores.UNIT
        )
    return found
