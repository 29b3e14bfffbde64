from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from chaos.sim.swarm.kinds import KINDS, LOSING, UNBOUNDED, Fault, abdication, leader_alone, succession
from chaos.sim.swarm.profile import Profile, stream

FAULTS_LEAST: Final = 3
FAULTS_MOST: Final = 9
GUEST_ONE_IN: Final = 8
"""One seed in this many adds a replica. More would slow campaigns down."""
ALONE_PERCENT: Final = 40
"""Percentage of seeds that isolate the leader in addition to their other faults, to make logs diverge."""
SUCCESSION_PERCENT: Final = 25
"""Percentage of those isolations that are ``kill-successor`` faults."""
ABDICATION_PERCENT: Final = 30
"""Percentage of those isolations that are ``interrupt-transfer`` faults."""
VISIT_MS: Final = 100
"""A replica is added this long after the leader is isolated, so that the leader may accept a change it cannot
commit.
"""
APART: Final = ("members", "leaders")
"""Fault groups that are drawn separately from the others."""


def draw_faults(profile: Profile) -> tuple[Fault, ...]:
    """Draw the fault schedule for the profile's seed from a random subset of the kinds, sorted by start time."""
    dice = stream(profile.seed, "faults")
    kinds = dice.sample([name for name in KINDS if KINDS[name].group not in APART], dice.randint(2, 6))
    count = dice.randint(FAULTS_LEAST, FAULTS_MOST)
    drawn = [KINDS[name] for name in kinds[:count]]
    drawn += [KINDS[dice.choice(kinds)] for _ in range(count - len(drawn))]
    faults = [kind.draw(dice, profile) for kind in drawn]
    alone = _alone(profile)
    visits = stream(profile.seed, "members")
    if visits.randrange(GUEST_ONE_IN) == 0:
        guest = KINDS["add-member"].draw(visits, profile)
        at_ms = alone[0].at_ms + VISIT_MS if alone else guest.at_ms
        faults.append(replace(guest, at_ms=at_ms, for_ms=min(guest.for_ms, profile.safety_ms - at_ms)))
    faults += alone
    position = list(KINDS).index
    return fair(tuple(sorted(faults, key=lambda fault: (fault.at_ms, position(fault.kind)))), profile)


def _alone(profile: Profile) -> list[Fault]:
    """Maybe draw one fault that isolates the leader."""
    islands = stream(profile.seed, "islands")
    if islands.randrange(100) >= ALONE_PERCENT:
        return []
    heirs = stream(profile.seed, "heirs")
    share = heirs.randrange(100)
    if share < SUCCESSION_PERCENT:
        return [succession(heirs, profile)]
    if share < SUCCESSION_PERCENT + ABDICATION_PERCENT:
        return [abdication(heirs, profile)]
    return [leader_alone(islands, profile)]


def fair(faults: tuple[Fault, ...], profile: Profile) -> tuple[Fault, ...]:
    """Replace faults that no correct cluster could survive with milder ones.

    Only a minority of replicas may lose synced data, once each. Further such faults become power losses. If lease reads
    are enabled, excessive clock drift on a replica becomes a wall clock step.
    """
    allowed = (len(profile.replicas) - 1) // 2
    victims: list[str] = []
    kept = []
    for fault in faults:
        if fault.kind in LOSING:
            if fault.nodes[0] in victims or len(victims) >= allowed:
                fault = Fault("power", fault.at_ms, fault.for_ms, fault.nodes)
            else:
                victims.append(fault.nodes[0])
        if fault.kind == "clock-drift" and profile.raft.read_lease_ms and fault.nodes[0] in profile.replica_names:
            fault = Fault("clock-step", fault.at_ms, fault.for_ms, fault.nodes, amount=fault.amount // 100)
        kept.append(fault)
    return tuple(kept)


def losers(faults: tuple[Fault, ...]) -> tuple[str, ...]:
    """Return the replicas that lose synced data in this schedule."""
    return tuple(fault.nodes[0] for fault in faults if fault.kind in LOSING)


def beyond_bounds(faults: tuple[Fault, ...]) -> bool:
    """Return whether the schedule violates the timing assumptions behind "at most one process per allocation"."""
    return any(fault.kind in UNBOUNDED for fault in faults)
