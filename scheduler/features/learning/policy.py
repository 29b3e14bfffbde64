"""What a learned policy observes, and which action it chooses. Training, replay and the leader all run this code.

An action is something that an operator can do too: select a profile, or ask for a round of rebalancing. A policy never
names a node or an allocation, so it has no way around a filter or a budget.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from scheduler.features.rebalancing.load import Loads
from scheduler.features.rebalancing.planner import Floats, node_loads
from scheduler.model.features.learning import ACTIONS, FEATURES, Action, Bins, PolicyModel, QTable
from scheduler.model.features.rebalancing import Strategy
from scheduler.model.types import ALL_POOLS
from scheduler.state import ClusterState

STRATEGY_OF: Final[Mapping[Action, Strategy]] = {"rebalance": "balance", "scale": "consolidate"}
"""The actions that ask for a round. The others select the profile of their name."""
SATURATED: Final = 0.9
_TREND_WEIGHT: Final = 0.25


class Observer:
    """Turns the measurements of one pool into features. Call `observe` once per decision."""

    def __init__(self, pool: str) -> None:
        self._pool = pool
        self._usual_load: float | None = None

    def observe(self, state: ClusterState, loads: Loads, now_ms: int, absent: Sequence[str] = ()) -> Floats | str:
        """Return the `FEATURES`, each from -1 to 1, or say why the measurements are too stale to act on."""
        if isinstance(found := node_loads(state, self._pool, loads, now_ms, absent), str):
            return found
        shares, in_use = np.minimum(found[0], 1), found[1]
        load = float(shares.mean())
        usual = load if self._usual_load is None else self._usual_load
        self._usual_load = usual + _TREND_WEIGHT * (load - usual)
        # A job that waits for a cleaner hour, or for another pool, does not show a lack of capacity in this one.
        jobs = (state.store.jobs.by_id[name] for name in state.store.jobs.pending)
        pending = sum(job.spec.pool in (self._pool, ALL_POOLS) and job.delay.until_ms <= now_ms for job in jobs)
        features = {
            "load": load,
            "load_in_use": shares[in_use].mean() if in_use.any() else 0,
            "highest": shares.max(),
            "imbalance": shares.std(),
            "in_use": in_use.mean(),
            "saturated": (shares >= SATURATED).mean(),
            "pending": min(1, pending / len(shares)),
            "trend": load - usual,
            "binpack": state.store.profiles.selected.get("") == "binpack",
        }
        return np.array([features[name] for name in FEATURES], dtype=np.float64)


def state_number(bins: Sequence[Bins], features: Floats) -> int:
    """Return the row of a Q-table for an observation."""
    number = 0
    for binning in bins:
        number = number * (len(binning.edges) + 1) + bisect_left(
            binning.edges, features[FEATURES.index(binning.feature)]
        )
    return number


def choose(model: PolicyModel, features: Floats) -> tuple[Action | None, str]:
    """Return the best action and the reason. There is none in a state that a Q-table was not trained in."""
    function, named = model.function, dict(zip(FEATURES, features.tolist(), strict=True))
    seen = (
        f"{named['in_use']:.0%} of the nodes are in use, at {named['load_in_use']:.0%} CPU, "
        f"the busiest at {named['highest']:.0%}{', and jobs are pending' if named['pending'] else ''}"
    )
    if isinstance(function, QTable):
        row = function.values[state_number(function.bins, features)]
        scores = {action: value for action, value in zip(ACTIONS, row, strict=True) if value is not None}
        if not scores:
            return None, f"{seen}; training did not cover this state"
        unit = "values"
    else:
        values = features
        for number, layer in enumerate(function.layers):
            values = np.einsum("oi,i->o", layer.weights, np.tanh(values) if number else values) + layer.bias
        odds = np.exp(values - values.max())
        scores, unit = dict(zip(ACTIONS, (odds / odds.sum()).tolist(), strict=True)), "probabilities"
    ranked = sorted(scores, key=lambda action: -scores[action])
    return ranked[0], f"{seen}; {unit}: {', '.join(f'{action} {scores[action]:.2f}' for action in ranked)}"
