from __future__ import annotations

from random import Random
from typing import Final

from msgspec import Struct

from chaos.sim.swarm.kinds import KINDS, Fault
from chaos.sim.swarm.profile import Profile, stream

PROBES_MAX: Final = 2
_NEVER: Final = 2
"""The rank of a fault that cannot affect a leader."""
BEFORE_MS, AFTER_MS = 10, 60
"""A probe starts in this window around its fault, so its writes are either in flight or never replicated."""
WRITES: Final = (1, 2, 3)
ALONE_WRITES: Final = 4
"""Write multiplier for ``kill-successor``, so that the old leader returns with the longest log."""
HAND_OVER_PERCENT: Final = 30
"""Percentage of probes that also request a leadership transfer."""


class FailoverProbe(Struct, frozen=True):
    """A burst of writes at the leader as a fault begins, followed after `wait_ms` by a write elsewhere and by reads.

    Without these, a failing leader would rarely have entries that no other replica has.
    """

    at_ms: int
    name: str
    writes: int
    wait_ms: int
    other: int
    """The second replica, as an offset from the leader."""
    transfer: bool = False
    to: str = ""
    """The target of the leadership transfer, or "" for any."""


def draw_failover_probes(profile: Profile, faults: tuple[Fault, ...]) -> tuple[FailoverProbe, ...]:
    """Draw probes for the faults that are most likely to disconnect a leader, sorted by time."""
    dice = stream(profile.seed, "failover-probes")
    ranked = sorted(faults, key=lambda fault: (_rank(fault, profile), dice.random()))
    kept = sorted([fault for fault in ranked if _rank(fault, profile) < _NEVER][:PROBES_MAX], key=lambda f: f.at_ms)
    return tuple(_draw_probe(dice, profile, fault, f"v{number}") for number, fault in enumerate(kept, 1))


def _rank(fault: Fault, profile: Profile) -> int:
    """Rank a fault by how likely it is to disconnect a leader. 0 is the most likely."""
    hit = (*fault.nodes, *fault.others)
    if KINDS[fault.kind].group == "clock" or not any(name in hit for name in ("leader", *profile.replica_names)):
        return _NEVER
    return 0 if "leader" in hit or fault.others else 1


def _draw_probe(dice: Random, profile: Profile, fault: Fault, name: str) -> FailoverProbe:
    """Draw the probe for one fault. For ``interrupt-transfer``, it reads while the old leader may still think it
    leads.
    """
    timeout_ms = profile.raft.election_timeout_ms
    hit = [each for each in (*fault.nodes, *fault.others) if each in profile.replica_names]
    abdicates = fault.kind == "interrupt-transfer"
    soon_ms, at_ms = dice.randint(5, 100), fault.at_ms + dice.randint(-BEFORE_MS, AFTER_MS)
    return FailoverProbe(
        at_ms=max(at_ms, fault.at_ms) if abdicates else at_ms,
        name=name,
        writes=dice.choice(WRITES) * (ALONE_WRITES if fault.kind == "kill-successor" else 1),
        wait_ms=soon_ms if abdicates else dice.choice((soon_ms, dice.randint(timeout_ms // 2, 2 * timeout_ms))),
        other=dice.randint(1, len(profile.replicas) - 1),
        transfer=abdicates or dice.randrange(100) < HAND_OVER_PERCENT,
        to=dice.choice(("", *hit)),
    )
