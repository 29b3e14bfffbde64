"""Say why allocations are on their nodes, from what was recorded when they were placed."""

from __future__ import annotations

from scheduler.model.choices import RECORDED_PER_JOB, Choice, describe
from scheduler.model.responses.explain import ComparedNode, PlacementReason
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord


def placement_reasons(store: StateStore, job: JobRecord) -> list[PlacementReason]:
    """Explain the newest attempt of each of the job's first `RECORDED_PER_JOB` allocations."""
    attempts, reasons = store.attempts, []
    for ordinal in range(RECORDED_PER_JOB):
        row = job.newest_row(ordinal)
        # An attempt that has ended is still of interest if it is the allocation's last, as in a finished batch job.
        if row == NONE or (ordinal in job.pending and not store.is_live(row)):
            continue
        if not job.is_replica(ordinal) and not store.is_live(row):
            continue
        choice = attempts.choices.get(row)
        reasons.append(
            PlacementReason(
                allocation=job.allocation(ordinal),
                node=store.nodes.names[attempts.node[row]],
                placed_ms=attempts.placed_ms[row],
                decided_by=choice.decided_by if choice else "",
                rule=choice.rule if choice else None,
                why=describe(choice) if choice else "the reason was not recorded",
                compared=_compared(choice) if choice else [],
            )
        )
    return reasons


def _compared(choice: Choice) -> list[ComparedNode]:
    return [
        ComparedNode(
            node=candidate.node,
            score_percent=candidate.score_permille / 10,
            cpu_free_percent=candidate.cpu_free_percent,
            memory_free_percent=candidate.memory_free_percent,
            peers=candidate.peers,
        )
        for candidate in choice.candidates
    ]
