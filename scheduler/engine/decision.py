from __future__ import annotations

from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine import between, filters, profiles, scores, ties
from scheduler.engine.groups import Crowd
from scheduler.engine.selectors import Flags, Int64s
from scheduler.engine.world import PlacementRequest, World


class Decision(Struct, frozen=True):
    """The chosen node. `slot` and `node` are None if no node fits."""

    slot: int | None
    node: str | None
    score: int


NOWHERE: Final = Decision(None, None, -1)


def place(world: World, request: PlacementRequest) -> Decision:
    """Choose the best node for one request, without any cache."""
    fits = filters.verdicts(world, request, world.used) == filters.FITS
    if not fits.any():
        return NOWHERE
    preferred = preferences(world, request, fits)
    total = profiles.totals(world, request, world.used, preferred)
    slot = ties.first_best(np.where(fits, total, scores.NO_FIT), ties.start_of(request.allocation, len(world)))
    divisor = profiles.profile_of(world, request).divisor(len(preferred))
    return Decision(slot, world.names[slot], int(total[slot]) // divisor)


def preferences(world: World, request: PlacementRequest, fits: Flags) -> dict[str, Int64s]:
    """Return the score parts for the request's own preferences. Most requests have none."""
    nodes = filters.ground(world)
    found = between.of_nodes(nodes, request, scores.UNIT) | profiles.packing(world, request)
    if between.crosses(request.rules):
        found |= between.of_workloads(nodes, request, world.crowd or Crowd(), fits, scores.UNIT)
    return found
