from __future__ import annotations

from random import Random
from typing import Final

from msgspec import Struct

from chaos.sim.swarm.kinds import KINDS, Fault
from chaos.sim.swarm.profile import Profile, stream

PROBES_MAX: Final = 2
_RANK_NEVER: Final = 2
"""The rank of a fault that cannot affect a leader."""
PROBE_BEFORE_MS, PROBE_AFTER_MS = 10, 60
"""A probe starts in this window around its fault, so its writes are either in flight or never replicated."""
PROBE_WRITES: Final = (1, 2, 3)
KILL_SUCCESSOR_WRITE_FACTOR: Final = 4
"""Write multiplier for ``kill-successor``, so that the old leader returns with the longest log."""
PROBE_TRANSFER_PERCENT: Final = 30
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
    rng = stream(profile.seed, "failover-probes")
    ranked = sorted(faults, key=lambda fault: (_rank(fault, profile), rng.random()))
    kept = sorted(
        [fault for fault in ranked if _rank(fault, profile) < _RANK_NEVER][:PROBES_MAX], key=lambda f: f.at_ms
    )
    return tuple(_draw_probe(rng, profile, fault, f"v{number}") for number, fault in enumerate(kept, 1))


def _rank(fault: Fault, profile: Profile) -> int:
    """Rank a fault by how likely it is to disconnect a leader. 0 is the most likely."""
    hit = (*fault.nodes, *fault.others)
    if KINDS[fault.kind].group == "clock" or not any(name in hit for name in ("leader", *profile.replica_names)):
        return _RANK_NEVER
    return 0 if "leader" in hit or fault.others else 1


def _draw_probe(rng: Random, profile: Profile, fault: Fault, name: str) -> FailoverProbe:
    """Draw the probe for one fault. For ``interrupt-transfer``, it reads while the old leader may still think it
    leads.
    """
    timeout_ms = profile.raft.election_timeout_ms
    hit = [each for each in (*fault.nodes, *fault.others) if each in profile.replica_names]
    interrupts_transfer = fault.kind == "interrupt-transfer"
    soon_ms, at_ms = rng.randint(5, 100), fault.at_ms + rng.randint(-PROBE_BEFORE_MS, PROBE_AFTER_MS)
    return FailoverProbe(
        at_ms=max(at_ms, fault.at_ms) if interrupts_transfer else at_ms,
        name=name,
        writes=rng.choice(PROBE_WRITES) * (KILL_SUCCESSOR_WRITE_FACTOR if fault.kind == "kill-successor" else 1),
        wait_ms=soon_ms if interrupts_transfer else rng.choice((soon_ms, rng.randint(timeout_ms // 2, 2 * timeout_ms))),
        other=rng.randint(1, len(profile.replicas) - 1),
        transfer=interrupts_transfer or rng.randrange(100) < PROBE_TRANSFER_PERCENT,
        to=rng.choice(("", *hit)),
    )
