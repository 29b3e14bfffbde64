"""Plan once, without keeping a planner."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from scheduler.model.commands import Placement
from scheduler.planner.planner import Planner, ProposedPlan
from scheduler.state.cluster_state import ClusterState


def make_plan(state: ClusterState, now_ms: int, *, in_flight: Sequence[Placement] = (), **options: Any) -> ProposedPlan:
    """Make one plan with a new planner. `options` are those of `Planner.plan`."""
    by_key = {(placement.allocation, placement.attempt): placement for placement in in_flight}
    return Planner(state).plan(now_ms, in_flight=by_key, **options)
