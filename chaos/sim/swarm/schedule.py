from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from chaos.sim.swarm.kinds import (
    KINDS,
    DATA_LOSS_KINDS,
    TIMING_KINDS,
    Fault,
    draw_interrupt_transfer,
    draw_leader_isolation,
    draw_kill_successor,
)
from chaos.sim.swarm.profile import Profile, stream

FAULTS_MIN: Final = 3
FAULTS_MAX: Final = 9
ADD_MEMBER_ONE_IN: Final = 8
"""One seed in this many adds a replica. More would slow campaigns down."""
LEADER_ISOLATION_PERCENT: Final = 40
"""Percentage of seeds that isolate the leader in addition to their other faults, to make logs diverge."""
KILL_SUCCESSOR_PERCENT: Final = 25
"""Percentage of those isolations that are ``kill-successor`` faults."""
INTERRUPT_TRANSFER_PERCENT: Final = 30
"""Percentage of those isolations that are ``interrupt-transfer`` faults."""
ADD_MEMBER_DELAY_MS: Final = 100
"""A replica is added this long after the leader is isolated, so that the leader may accept a change it cannot
commit.
"""
SEPARATE_GROUPS: Final = ("members", "leaders")
"""Fault groups that are drawn separately from the others."""


def draw_faults(profile: Profile) -> tuple[Fault, ...]:
    """Draw the fault schedule for the profile's seed from a random subset of the kinds, sorted by start time."""
    rng = stream(profile.seed, "faults")
    kinds = rng.sample([name for name in KINDS if KINDS[name].group not in SEPARATE_GROUPS], rng.randint(2, 6))
    count = rng.randint(FAULTS_MIN, FAULTS_MAX)
    drawn = [KINDS[name] for name in kinds[:count]]
    drawn += [KINDS[rng.choice(kinds)] for _ in range(count - len(drawn))]
    faults = [kind.draw(rng, profile) for kind in drawn]
    leader_faults = _leader_faults(profile)
    members_rng = stream(profile.seed, "members")
    if members_rng.randrange(ADD_MEMBER_ONE_IN) == 0:
        add_member = KINDS["add-member"].draw(members_rng, profile)
        at_ms = leader_faults[0].at_ms + ADD_MEMBER_DELAY_MS if leader_faults else add_member.at_ms
        faults.append(replace(add_member, at_ms=at_ms, for_ms=min(add_member.for_ms, profile.safety_ms - at_ms)))
    faults += leader_faults
    position = list(KINDS).index
    return make_survivable(tuple(sorted(faults, key=lambda fault: (fault.at_ms, position(fault.kind)))), profile)


def _leader_faults(profile: Profile) -> list[Fault]:
    """Maybe draw one fault that isolates the leader."""
    isolation_rng = stream(profile.seed, "islands")
    if isolation_rng.randrange(100) >= LEADER_ISOLATION_PERCENT:
        return []
    variant_rng = stream(profile.seed, "heirs")
    share = variant_rng.randrange(100)
    if share < KILL_SUCCESSOR_PERCENT:
        return [draw_kill_successor(variant_rng, profile)]
    if share < KILL_SUCCESSOR_PERCENT + INTERRUPT_TRANSFER_PERCENT:
        return [draw_interrupt_transfer(variant_rng, profile)]
    return [draw_leader_isolation(isolation_rng, profile)]


def make_survivable(faults: tuple[Fault, ...], profile: Profile) -> tuple[Fault, ...]:
    """Replace faults that no correct cluster could survive with milder ones.

    Only a minority of replicas may lose synced data, once each. Further such faults become power losses. If lease reads
    are enabled, excessive clock drift on a replica becomes a wall clock step.
    """
    allowed = (len(profile.replicas) - 1) // 2
    victims: list[str] = []
    kept = []
    for fault in faults:
        if fault.kind in DATA_LOSS_KINDS:
            if fault.nodes[0] in victims or len(victims) >= allowed:
                fault = Fault("power", fault.at_ms, fault.for_ms, fault.nodes)
            else:
                victims.append(fault.nodes[0])
        if fault.kind == "clock-drift" and profile.raft.read_lease_ms and fault.nodes[0] in profile.replica_names:
            fault = Fault("clock-step", fault.at_ms, fault.for_ms, fault.nodes, amount=fault.amount // 100)
        kept.append(fault)
    return tuple(kept)


def replicas_losing_data(faults: tuple[Fault, ...]) -> tuple[str, ...]:
    """Return the replicas that lose synced data in this schedule."""
    return tuple(fault.nodes[0] for fault in faults if fault.kind in DATA_LOSS_KINDS)


def violates_timing_assumptions(faults: tuple[Fault, ...]) -> bool:
    """Return whether the schedule violates the timing assumptions behind "at most one process per allocation"."""
    return any(fault.kind in TIMING_KINDS for fault in faults)
