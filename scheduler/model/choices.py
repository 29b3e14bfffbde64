"""The record of why a node was chosen for an attempt. It serves only explanations: no decision may depend on it."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

RECORDED_PER_JOB: Final = 10
"""Only this many allocations of a job, the first by index, have their choices recorded."""

Rule = Literal["score", "gang", "system", "volume", "held", "nominated", "repacked", "fallback", "migrated", "adopted"]
"""What decided the node. `describe` has the words for each."""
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
_Name = Annotated[str, Meta(max_length=253)]


class Candidate(Struct, frozen=True, gc=False, array_like=True):
    """A node that fitted, as the planner saw it before the placement."""

    node: _Name
    score_permille: int
    cpu_free_percent: int
    memory_free_percent: int
    peers: int
    """The job's other attempts on the node, including planned ones."""
    has_shard_bonus: bool
    """Whether the node ranked higher than its score, because it was in the shard that the planner preferred."""
    penalty: int
    """Positive if the node was avoided, and negative for a restart in place. Lower comes first, whatever the score."""


class Choice(Struct, frozen=True, gc=False, array_like=True):
    """How a node was chosen. A planner that places many allocations at once compares the nodes only for the first."""

    rule: Rule
    profile: _Name = ""
    """The profile that scored the nodes, if any did."""
    fitting: int = 0
    """How many nodes the planner could choose from. 0 without `candidates`."""
    candidates: Annotated[tuple[Candidate, ...], Meta(max_length=2)] = ()
    """The planner's node, followed by the highest ranked of the others."""
    decided_by: _Name = ""
    """The replica that planned it. Apply copies this from the plan."""


def describe(choice: Choice) -> str:
    """Say in a clause why the node was chosen."""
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


def describe_with_scores(choice: Choice) -> str:
    """Like `describe`, followed by the scores of the compared nodes."""
    if len(choice.candidates) < 2:
        return describe(choice)
    chosen, other = choice.candidates
    scores = f"{chosen.node} scored {chosen.score_permille / 10:g}%, {other.node} {other.score_permille / 10:g}%"
    return f"{describe(choice)} ({scores})"
