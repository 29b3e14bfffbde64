"""Consistent hashing of keys to replicas, and the rate limit on moving shards between them.

Each owner has `VIRTUAL_NODES` points on a 32-bit ring. A key belongs to the owner of the first point at or after its
hash, wrapping around (Karger et al., "Consistent hashing and random trees", 1997). A shard is the range between two
neighbouring points. Adding an owner to k others moves 1/(k+1) of the keys, all to the new owner. Removing an owner
moves only its keys.

A shard moves at most once per `MOVE_PAUSE_MS`, because every move makes plans stale and a flapping replica would cause
many. A change of owners is delayed as a whole if any part of it is too early. Meanwhile the leader covers the shards of
a dead owner.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import pairwise
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

SPACE: Final = 1 << 32
VIRTUAL_NODES: Final = 1024
"""Points per owner. Shares then deviate from the mean by about 1/√1024 = 3 %."""
_POINTS_PER_HASH: Final = 16

MOVE_PAUSE_MS: Final = 10_000
HISTORY_MAX: Final = 8
"""How many owner sets are remembered. A plan older than all of them is treated as made for other owners."""

Int64s = NDArray[np.int64]


def position(key: str) -> int:
    """Hash a key to a point in [0, 2³²), identically on every machine."""
    return int.from_bytes(blake2b(key.encode(), digest_size=4).digest(), "big")


def points_of(owner: str, count: int = VIRTUAL_NODES) -> list[int]:
    """Return the ring positions of an owner's virtual nodes. The first n do not depend on `count`."""
    points: list[int] = []
    for block in range(-(-count // _POINTS_PER_HASH)):
        digest = blake2b(f"{owner}\0{block}".encode(), digest_size=4 * _POINTS_PER_HASH, person=b"skerry-ring").digest()
        points.extend(int.from_bytes(digest[at : at + 4], "big") for at in range(0, len(digest), 4))
    return points[:count]


class Ring:
    """An immutable consistent-hash ring.

    Attributes:
        owners: The owners' names, sorted and unique.
        points: The sorted positions of all virtual nodes; int64, shape (owners * virtual nodes,).
    """

    def __init__(self, owners: Iterable[str], virtual_nodes: int = VIRTUAL_NODES) -> None:
        assert virtual_nodes > 0, "an owner needs a point"
        self.owners = tuple(sorted(dict.fromkeys(owners)))
        pairs = sorted(
            (point, number) for number, owner in enumerate(self.owners) for point in points_of(owner, virtual_nodes)
        )
        self._points = [point for point, _ in pairs]
        self._owner_indexes = [number for _, number in pairs]
        self.points: Int64s = np.array(self._points, dtype=np.int64)
        self._owner_index_array: Int64s = np.array(self._owner_indexes, dtype=np.int64)

    def owner(self, key: str) -> str | None:
        """Return the owner of `key`, or None if the ring is empty."""
        return self.owner_at(position(key))

    def owner_at(self, place: int) -> str | None:
        """Return the owner of the first point at or after `place`, or None if the ring is empty."""
        if not self._points:
            return None
        at = bisect_left(self._points, place)
        return self.owners[self._owner_indexes[at if at < len(self._points) else 0]]

    def owner_indexes_at(self, places: Int64s) -> Int64s:
        """Return the index in `owners` of each position's owner; all -1 if the ring is empty."""
        if not len(self.points):
            return np.full(len(places), -1, dtype=np.int64)
        at = np.searchsorted(self.points, places, side="left")
        return self._owner_index_array[at % len(self.points)]

    def shares(self) -> dict[str, float]:
        """Return each owner's fraction of the ring."""
        lengths = np.diff(self.points, prepend=self.points[-1:] - SPACE)
        return {
            owner: float(lengths[self._owner_index_array == number].sum()) / SPACE
            for number, owner in enumerate(self.owners)
        }


def positions(keys: Iterable[str]) -> Int64s:
    """Hash many keys, preserving their order."""
    return np.fromiter((position(key) for key in keys), dtype=np.int64)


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
