"""What became of the plans of one replica, for metrics to read when they are scraped.

Owns: the counts, and what an outcome is.  Must not know: metric names, or how a plan is made.

A plan is counted by who proposed it, not at apply: so the replicas' counts add up, and a replayed log counts nothing.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from cluster.metrics import LATENCY_BUCKETS_S, Durations
from scheduler.commands import Placement, Plan
from scheduler.state.allocations import NONE
from scheduler.state.books import Books
from scheduler.state.preempting import victims_of
from scheduler.state.results import PlanResult

OUTCOMES: Final = ("placed", "spare", "nominated", "refused", "error")
"""On the node chosen; on a spare; room is being made; refused at apply; its plan is not known to be committed."""
_WAIT_BUCKETS_S: Final = (*LATENCY_BUCKETS_S[2:], 30.0, 60.0, 300.0, 1800.0)


class Tally:
    """Counted since the replica started.

    Attributes:
        outcomes: proposed placements, by `OUTCOMES`.
        refusals: those refused, by code.
        victims: attempts that were stopped to make room.
        latency: from a job's submission, or the time its run was due, to the first placement of each allocation.
        plans: from proposing a plan until it is applied here.
    """

    def __init__(self) -> None:
        self.outcomes = dict.fromkeys(OUTCOMES, 0)
        self.refusals = Counter[str]()
        self.victims = 0
        self.latency = Durations(_WAIT_BUCKETS_S)
        self.plans = Durations()

    def failed(self, plan: Plan) -> None:
        """A plan was not committed, or nobody knows."""
        self.outcomes["error"] += len(plan.placements)

    def applied(self, books: Books, plan: Plan, result: PlanResult, now_ms: int) -> None:
        """A plan is in the books, which may have moved on since; `now_ms` are Unix milliseconds."""
        spare = sum(_is_on_spare(books, each, result.index) for each in plan.placements if each.spares)
        nominated = len(plan.placements) - len(result.placed) - len(result.refused)
        self.outcomes["placed"] += len(result.placed) - spare
        self.outcomes["spare"] += spare
        self.outcomes["nominated"] += nominated
        self.outcomes["refused"] += len(result.refused)
        for refusal in result.refused:
            self.refusals[refusal.code] += 1
        if nominated:
            rows = {row for each in plan.placements for row in victims_of(books, each) if row != NONE}
            self.victims += sum(books.attempts.stop_index[row] == result.index for row in rows)
        first = Counter([allocation.rpartition(".")[0] for allocation, attempt, _ in result.placed if attempt == 1])
        for name, count in first.items():
            if (job := books.jobs.get(name)) is not None and job.submitted_ms:
                waited_ms = max(0, now_ms - max(job.submitted_ms, job.standing.run_ms))  # by two replicas' clocks
                self.latency.observe(waited_ms / 1000, now_ms / 1000, count)


def _is_on_spare(books: Books, placement: Placement, index: int) -> bool:
    row = books.find(placement.allocation, index)
    return row != NONE and books.nodes.names[books.attempts.node[row]] != placement.node
