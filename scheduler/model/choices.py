"""The record of why a node was chosen for an attempt. It serves only explanations: no decision may depend on it."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

RECORDED_PER_JOB: Final = 10
"""Only this many allocations of a job, the first by index, have their choices recorded."""

Rule = Literal["score", "gang", "system", "volume", "held", "nominated", "repacked", "fallback", "migrated", "adopted"]
"""What decided the node. `scheduler.explain.choices` describes each."""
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
