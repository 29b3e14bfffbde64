from __future__ import annotations

from collections import Counter
from typing import Final

from cluster.metrics import LATENCY_BUCKETS_S, Durations
from scheduler.commands import Placement, Plan
from scheduler.state.allocations import NONE
from scheduler.state.books import StateStore
from scheduler.state.preempting import victims_of
from scheduler.state.results import PlanResult

OUTCOMES: Final = ("placed", "spare", "nominated", "refused", "error")
"""Placed on the chosen node; placed on a spare; waiting for preemption; rejected at apply; not known to be
committed.
"""
_WAIT_BUCKETS_S: Final = (*LATENCY_BUCKETS_S[2:], 30.0, 60.0, 300.0, 1800.0)


class PlanStats:
    """Statistics of this replica's plans since it started, exported as metrics.

    The proposer counts a plan, not apply. So the replicas' counts add up, and replaying the log counts nothing.

    Attributes:
        outcomes: Proposed placements, by `OUTCOMES`.
        rejections: Rejected placements, by code.
        victims: Attempts stopped by preemption.
        latency: From a job's submission or scheduled time to the first placement of each allocation.
        plans: From proposing a plan until it is applied locally.
    """

    def __init__(self) -> None:
        self.outcomes = dict.fromkeys(OUTCOMES, 0)
        self.rejections = Counter[str]()
        self.victims = 0
        self.latency = Durations(_WAIT_BUCKETS_S)
        self.plans = Durations()

    def failed(self, plan: Plan) -> None:
        """Count a plan that was not committed, or whose outcome is unknown."""
        self.outcomes["error"] += len(plan.placements)

    def applied(self, store: StateStore, plan: Plan, result: PlanResult, now_ms: int) -> None:
        """Count an applied plan. The store may have advanced since. `now_ms` is in Unix milliseconds."""
        spare = sum(_is_on_spare(store, each, result.index) for each in plan.placements if each.spares)
        nominated = len(plan.placements) - len(result.placed) - len(result.refused)
        self.outcomes["placed"] += len(result.placed) - spare
        self.outcomes["spare"] += spare
        self.outcomes["nominated"] += nominated
        self.outcomes["refused"] += len(result.refused)
        for rejection in result.refused:
            self.rejections[rejection.code] += 1
        if nominated:
            rows = {row for each in plan.placements for row in victims_of(store, each) if row != NONE}
            self.victims += sum(store.attempts.stop_index[row] == result.index for row in rows)
        first = Counter([allocation.rpartition(".")[0] for allocation, attempt, _ in result.placed if attempt == 1])
        for name, count in first.items():
            if (job := store.jobs.get(name)) is not None and job.submitted_ms:
                # measured across two replicas' clocks
                waited_ms = max(0, now_ms - max(job.submitted_ms, job.status.run_ms))
                self.latency.observe(waited_ms / 1000, now_ms / 1000, count)


def _is_on_spare(store: StateStore, placement: Placement, index: int) -> bool:
    row = store.find(placement.allocation, index)
    return row != NONE and store.nodes.names[store.attempts.node[row]] != placement.node
