"""The hooks through which the core reaches rebalancing."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from scheduler.features.rebalancing.planner import describe_load_score
from scheduler.features.rebalancing.rules import REBALANCER, RoundPolicy, check_pool, may_benefit
from scheduler.model.features.rebalancing import Round, Strategy
from scheduler.state.hooks import FeatureState
from scheduler.state.moves import MovePolicy
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


class RebalancingState(FeatureState):
    """Rebalancing needs no table: a policy is one of a pool's settings, and a round is a batch of queued moves."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self.rounds = RoundPolicy(store)

    def move_policy(self, requester: str) -> MovePolicy | None:
        """Return the rules for the moves of rounds."""
        return self.rounds if requester == REBALANCER else None

    def describe_pool(self, pool: str) -> Mapping[str, Any]:
        """Return the pool's policy and its last round."""
        batch, last_round = self._store.moves.get(REBALANCER, pool), None
        if batch is not None:
            strategy = cast(Strategy, batch.purpose)
            last_round = Round(batch.id, batch.time_ms, strategy, batch.moves, batch.waiting, batch.beneficiary)
        return {"rebalance": self._store.pools.row(pool).rebalance, "last_round": last_round}

    def explain_no_fit(self, job: JobRecord, now_ms: int) -> str:
        """Describe the limit that delays a defragmentation for this job."""
        pool = job.spec.pool
        rejection = check_pool(self._store, pool, "defragment", now_ms) if may_benefit(job, pool) else None
        if rejection is None:
            return ""
        code, why = rejection
        return f"defragmentation must wait: {why}" if code == "round-too-soon" else ""

    def explain_load_score(self, pool: str, score: int | None) -> str:
        """Return the measurement behind a node's score."""
        return describe_load_score(self._store.pools.row(pool).rebalance, score)
