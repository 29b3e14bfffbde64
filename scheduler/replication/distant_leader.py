"""Transfer leadership away from a leader whose own links are slow.

Raft's timeouts adapt to a steady delay, so such a leader stays in office. But every write and every lease renewal waits
for its round trips, although the other replicas may form a fast quorum without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from math import inf

from cluster.errors import SkerryError
from scheduler.replication.read_probe import SLOW_ROUND_TRIP_S

LEASE_SHARE_MAX = 0.15
"""A renewal takes two round trips, and a node gets no allocations unless two thirds of its lease are then left."""
POLL_S = 1.0
SLOW_POLLS = 3
"""A stall also gives a long round trip, but only once."""
FASTER_FACTOR = 5
"""A successor must be this much faster, so that equally distant replicas do not trade leadership."""
ASK_TIMEOUT_S = 12.0
"""Longer than any round trip with which a leader lasts by default."""
RETRY_S = 30.0
"""The pause after an attempt, which blocks proposals for up to an election timeout."""


def quorum_round_trip_s(voters: Collection[str], round_trips_s: Mapping[str, float]) -> float:
    """Return how soon a majority of the voters responds. A voter without a round trip never does."""
    return sorted(round_trips_s.get(voter, inf) for voter in voters)[len(voters) // 2]


async def replace_distant_leader(
    *,
    lease_s: float,
    is_leader: Callable[[], bool],
    own_s: Callable[[], float],
    successors_s: Callable[[], Awaitable[Mapping[str, float]]],
    transfer: Callable[[str], Awaitable[object]],
) -> None:
    """Run until cancelled. A fast network carries no messages for this.

    Args:
        lease_s: The configured duration of node leases.
        own_s: Returns this replica's `quorum_round_trip_s`.
        successors_s: Asks the replicas that could take over for theirs.
        transfer: Transfers leadership to a replica, or raises SkerryError.
    """
    slow_s = min(SLOW_ROUND_TRIP_S, LEASE_SHARE_MAX * lease_s)

    def is_distant() -> bool:
        return is_leader() and slow_s <= own_s() < inf

    slow_polls = 0
    while True:
        await asyncio.sleep(POLL_S)
        slow_polls = slow_polls + 1 if is_distant() else 0
        if slow_polls < SLOW_POLLS:
            continue
        slow_polls, others_s = 0, await successors_s()
        best = min(others_s, key=others_s.__getitem__, default=None)
        if best is not None and is_distant() and FASTER_FACTOR * others_s[best] < own_s():
            with suppress(SkerryError):
                await transfer(best)
            await asyncio.sleep(RETRY_S)
