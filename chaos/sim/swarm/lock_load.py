from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from chaos.sim.swarm.load import START_MS
from chaos.sim.swarm.profile import Profile, stream

PERCENT: Final = 30
"""Percentage of seeds with lock clients."""
USES: Final = (2, 3)
TTLS_MS: Final = (1_500, 3_000, 3_000)
End = Literal["release", "repeat", "vanish"]
"""How a client finishes. ``repeat`` resends old requests after the release. ``vanish`` stops renewing without one."""


class Use(Struct, frozen=True):
    """One client's attempt to acquire, hold and release a lock."""

    at_ms: int
    name: str
    lock: str
    ttl_ms: int
    wait_ms: int
    hold_ms: int
    end: End
    replica: str
    """The replica to try first."""


def draw_locks(profile: Profile) -> tuple[Use, ...]:
    """Maybe draw a few clients that compete for one lock, sorted by start time."""
    dice = stream(profile.seed, "locks")
    if dice.randrange(100) >= PERCENT:
        return ()
    first_ms = dice.randint(START_MS, profile.safety_ms - 9_000)
    uses = [
        Use(
            at_ms=first_ms + dice.randrange(1_500),
            name=f"k{number}",
            lock="l1",
            ttl_ms=dice.choice(TTLS_MS),
            wait_ms=dice.choice((0, 300, 4_000, 4_000)),
            hold_ms=dice.randint(50, 1_000),
            end=dice.choice(("release", "repeat", "repeat", "vanish")),
            replica=dice.choice(profile.replica_names),
        )
        for number in range(1, dice.randint(*USES) + 1)
    ]
    return tuple(sorted(uses, key=lambda use: use.at_ms))
