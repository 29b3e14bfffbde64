"""Say why allocations are on their nodes, from what was recorded when they were placed."""

from __future__ import annotations

from typing import Final

from scheduler.model.choices import RECORDED_PER_JOB, Choice, Rule
from scheduler.model.responses.explain import ComparedNode, PlacementReason
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

_REASONS: Final[dict[Rule, str]] = {
    "system": "a system job runs on every eligible node",
    "volume": "a local volume binds it to this node",
    "held": "it returned to the node that was held for its restart",
    "nominated": "other allocations were preempted or moved to make room for its job",
    "repacked": "the plan was rearranged so that more allocations fit",
    "fallback": "the planner's first choice was no longer available when the plan was committed",
    "migrated": "it was migrated to this node",
    "adopted": "it was placed there without a quorum, and kept in the merge",
}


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
                why=_describe(choice) if choice else "the reason was not recorded",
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


def _describe(choice: Choice) -> str:
    if choice.rule in _REASONS:
        return _REASONS[choice.rule]
    for_gang = " within its gang's placement" if choice.rule == "gang" else ""
    if not choice.candidates:
        # A restart in place, an avoided node or the shard bonus may have outweighed the profile's score.
        return f"the planner's first choice{for_gang}; the scores were not recorded"
    if len(choice.candidates) == 1:
        return f"the only node that could take it{for_gang}"
    chosen, other = choice.candidates
    among = f"{choice.fitting:,} nodes that fit{for_gang}"
    if chosen.penalty < 0:
        return "it was restarted on the same node"
    if chosen.penalty < other.penalty and chosen.score_permille <= other.score_permille:
        return f"ranked first of {among}, as {other.node} was avoided because of failures or held capacity"
    if chosen.has_shard_bonus and not other.has_shard_bonus and chosen.score_permille <= other.score_permille:
        # This need not be the shard of `decided_by`: a plan at submission prefers that of the job's owner.
        bonus = "the bonus for the shard that was preferred for this job"
        return f"ranked first of {among}, with {bonus}, which {other.node} did not get"
    tie = f", level with {other.node}" if chosen.score_permille == other.score_permille else ""
    return f"ranked first of {among} by profile {choice.profile}{tie}"
