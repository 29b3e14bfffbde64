from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from chaos.sim.swarm.load import START_MS
from chaos.sim.swarm.profile import Profile, stream

LOCKS_PERCENT: Final = 30
"""Percentage of seeds with lock clients."""
LOCK_CLIENTS: Final = (2, 3)
LOCK_TTLS_MS: Final = (1_500, 3_000, 3_000)
LockEnding = Literal["release", "repeat", "vanish"]
"""How a client finishes. ``repeat`` resends old requests after the release. ``vanish`` stops renewing without one."""


class LockUse(Struct, frozen=True):
    """One client's attempt to acquire, hold and release a lock."""

    at_ms: int
    name: str
    lock: str
    ttl_ms: int
    wait_ms: int
    hold_ms: int
    end: LockEnding
    replica: str
    """The replica to try first."""


def draw_locks(profile: Profile) -> tuple[LockUse, ...]:
    """Maybe draw a few clients that compete for one lock, sorted by start time."""
    rng = stream(profile.seed, "locks")
    if rng.randrange(100) >= LOCKS_PERCENT:
        return ()
    first_ms = rng.randint(START_MS, profile.safety_ms - 9_000)
    uses = [
        LockUse(
            at_ms=first_ms + rng.randrange(1_500),
            name=f"k{number}",
            lock="l1",
            ttl_ms=rng.choice(LOCK_TTLS_MS),
            wait_ms=rng.choice((0, 300, 4_000, 4_000)),
            hold_ms=rng.randint(50, 1_000),
            end=rng.choice(("release", "repeat", "repeat", "vanish")),
            replica=rng.choice(profile.replica_names),
        )
        for number in range(1, rng.randint(*LOCK_CLIENTS) + 1)
    ]
    return tuple(sorted(uses, key=lambda use: use.at_ms))
