"""Draw the gray failure of a seed: a minority of replicas that stays half broken, or a stall that all of them share.

A replica that is off is easy to detect. One that answers heartbeats but does no work is not (Huang et al., "Gray
Failure", HotOS 2017).
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from chaos.faults.parameters import as_duration
from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import selector_of, step_on
from chaos.simulation.profile import Profile, stream

HALF_BROKEN_PERCENT: Final = 40
SHARED_STALL_PERCENT: Final = 12
DISK_FAULTS: Final = ("hung-disk", "hung-disk", "full-disk", "failing-disk", "revert-disk", "revert-disk")
LINK_FAULTS: Final = ("drop-inbound", "drop-outbound", "cut", "cut", "delay", "delay")
LATENCIES_MS: Final = (400, 1_500, 5_000)


class Impairment(Struct, frozen=True):
    """A lasting fault of one replica. Replicas are numbered from the leader of that time, which is 0.

    Attributes:
        peer: The receiver, for a ``cut`` of one link.
        latency_ms: The one-way latency of a ``delay``.
    """

    fault: str
    replica: int
    peer: int = 0
    latency_ms: int = 0

    def step(self, replicas: tuple[str, ...]) -> Step:
        """Return the fault as a step. `replicas` begins with the leader."""
        step = step_on(self.fault, 0, 0, [replicas[self.replica]])
        if self.fault == "cut":
            return replace(step, target=None, from_=step.target, to=selector_of(replicas[self.peer]))
        return replace(step, latency=as_duration(self.latency_ms)) if self.fault == "delay" else step


class SharedStall(Struct, frozen=True):
    """All replicas stop together for `timeout_percent` of the election timeout."""

    fault: Literal["pause", "stall"]
    timeout_percent: int


def draw_half_broken(profile: Profile) -> tuple[Impairment, ...]:
    """Maybe impair as many replicas as a quorum can spare, or fewer."""
    rng = stream(profile.seed, "half broken")
    if rng.randrange(100) >= HALF_BROKEN_PERCENT:
        return ()
    numbers = range(len(profile.replicas))
    minority = (len(profile.voter_names) - 1) // 2
    impairments = []
    for replica in rng.sample(numbers, rng.randint(1, minority)):
        fault = rng.choice((*DISK_FAULTS, *LINK_FAULTS))
        peer = rng.choice([number for number in numbers if number != replica]) if fault == "cut" else 0
        latency_ms = rng.choice(LATENCIES_MS) if fault == "delay" else 0
        impairments.append(Impairment(fault, replica, peer, latency_ms))
    return tuple(impairments)


def draw_shared_stall(profile: Profile) -> SharedStall | None:
    """Maybe draw a stall that outlasts the leader's timeout, and often those of its followers."""
    rng = stream(profile.seed, "shared stall")
    if rng.randrange(100) >= SHARED_STALL_PERCENT:
        return None
    return SharedStall(rng.choice(("pause", "stall")), rng.randint(80, 300))
