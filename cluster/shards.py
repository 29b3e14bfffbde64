from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from cluster.ring import SPACE, Int64s, Ring

MOVE_PAUSE_MS: Final = 10_000
HISTORY_MAX: Final = 8
"""How many owner sets are remembered. A plan older than all of them is treated as made for other owners."""


Change = tuple[tuple[str, ...], tuple[str, ...]]
"""Owner sets (before, after)."""


class ShardAssignment(Struct, frozen=True, array_like=True):
    """The shard owners from `epoch` on; `time_ms` is the leader's Unix time, used only for rate limiting."""

    epoch: int
    time_ms: int
    owners: tuple[str, ...]


@lru_cache(maxsize=4 * HISTORY_MAX)
def ring_of(owners: tuple[str, ...]) -> Ring:
    """Return the cached ring of an owner set."""
    return Ring(owners)


def next_owners(history: Sequence[ShardAssignment], live: Sequence[str], now_ms: int) -> tuple[str, ...] | None:
    """Return the owner set to propose now, or None to keep the current one.

    Args:
        history: Past owner sets, oldest first.
        live: The replicas that can own shards now.
        now_ms: Unix time in milliseconds.
    """
    wanted = tuple(sorted(dict.fromkeys(live)))
    current = history[-1].owners if history else ()
    if not wanted or wanted == current:
        return None
    for before, after in recent_changes(history, now_ms):
        if changes_overlap((before, after), (current, wanted)):
            return None
    return wanted


def recent_changes(history: Sequence[ShardAssignment], now_ms: int) -> list[Change]:
    """Return the changes of the last `MOVE_PAUSE_MS`, not counting the first assignment.

    A clock that was set back by more than the pause counts as elapsed time, so clock skew cannot block moves for long.
    """
    return [
        (older.owners, newer.owners)
        for older, newer in pairwise(history)
        if older.owners and abs(now_ms - newer.time_ms) < MOVE_PAUSE_MS
    ]


@lru_cache
def changes_overlap(first: Change, second: Change) -> bool:
    """Return whether any shard moves in both changes. Cached, because a delayed change is checked repeatedly."""
    ends = _boundaries([*first, *second])
    return bool((_moves(*first, ends) & _moves(*second, ends)).any())


@lru_cache
def moved_share(before: tuple[str, ...], after: tuple[str, ...]) -> float:
    """Return the fraction of the ring that changes owner."""
    ends = _boundaries([before, after])
    if not len(ends):
        return 0.0
    lengths = np.diff(ends, prepend=ends[-1:] - SPACE)
    return float(lengths[_moves(before, after, ends)].sum()) / SPACE


def _boundaries(owner_sets: Sequence[tuple[str, ...]]) -> Int64s:
    """Return the sorted union of the points of all the given rings."""
    return np.unique(np.concatenate([ring_of(owners).points for owners in owner_sets]))


def _moves(before: tuple[str, ...], after: tuple[str, ...], ends: Int64s) -> NDArray[np.bool_]:
    """Return, for each shard (identified by its end point), whether its owner changes."""
    names = sorted(dict.fromkeys((*before, *after)))
    old, new = (_owner_indexes(owners, names, ends) for owners in (before, after))
    return np.not_equal(old, new)


def _owner_indexes(owners: tuple[str, ...], names: list[str], ends: Int64s) -> Int64s:
    ring = ring_of(owners)
    found = ring.owner_indexes_at(ends)
    if not ring.owners:
        return found
    return np.array([names.index(owner) for owner in ring.owners], dtype=np.int64)[found]
