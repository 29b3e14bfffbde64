"""Quorum arithmetic for simple and joint configurations (§5.2, §5.3, §6).

All safety rests on any two majorities of the same voters overlapping. A joint configuration needs a separate majority
of the old and of the new voters, so that quorums of consecutive configurations overlap too. A majority of their union
is not enough.

Voters are identified by store id, so a replica that returns with a new disk is a different voter.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

Halves = tuple[tuple[str, ...], ...]
"""The voter sets that must each reach a majority: one, or two in a joint configuration. No set is empty."""


def majority(voters: int) -> int:
    """How many of `voters` make a majority."""
    return voters // 2 + 1


def agreed(values: Sequence[int]) -> int:
    """Return the highest value that a majority has reached, given one value per voter.

    Used for match indexes (the commit index), last contact times (check-quorum) and acknowledged rounds (ReadIndex).
    """
    assert values, "a quorum needs voters"
    return sorted(values)[(len(values) - 1) // 2]


def won(granted: int, voters: int) -> bool:
    """Return whether `granted` votes are a majority."""
    return granted >= majority(voters)


def lost(rejected: int, voters: int) -> bool:
    """Return whether `rejected` votes make a majority impossible."""
    return voters - rejected < majority(voters)


def jointly_agreed(halves: Halves, reached: Mapping[str, int]) -> int:
    """Return the highest value that a majority of every half has reached. Missing voters count as 0."""
    assert halves, "a quorum needs voters"
    return min([agreed([reached.get(voter, 0) for voter in half]) for half in halves])


def jointly_won(halves: Halves, votes: Mapping[str, bool]) -> bool:
    """Return whether a majority of every half granted its vote."""
    return all(won(sum([votes.get(voter, False) for voter in half]), len(half)) for half in halves)


def jointly_lost(halves: Halves, votes: Mapping[str, bool]) -> bool:
    """Return whether some half can no longer reach a majority."""
    return any(lost(sum([not votes.get(voter, True) for voter in half]), len(half)) for half in halves)
