"""Faults of a machine's clocks."""

from __future__ import annotations

from chaos.faults.base import Fault
from cluster.faults.effects import NodeEffect

ONLY_SKERRY = "it changes only the clocks of Skerry's own processes, and workloads read the kernel's clock"
"""Why no clock fault can test a user's system."""
ONLY_SKERRY_HINT = "to let a member's lease or timeout expire without its knowledge, use pause"


class ClockOffset(Fault, frozen=True):
    """Step a machine's wall clock, and step it back at the end. Its monotonic clock is not affected."""

    name = "clock-offset"
    group = "clock"
    sentence = "The wall clock of {node} jumped {offset}"
    values = {"offset": [sign + size for size in ("30s", "100ms", "1s", "5s", "15s", "60s") for sign in "-+"]}
    offset_ms: int

    def effect(self) -> NodeEffect:
        return NodeEffect(clock_offset_ms=self.offset_ms)


class ClockDrift(Fault, frozen=True):
    """Make all of a machine's clocks run fast or slow."""

    name = "clock-drift"
    group = "clock"
    sentence = "The clocks of {node} began to run {drift}"
    values = {"drift": ("20%", "-20%", "5%", "-5%", "40%", "-40%")}
    lasts = "long"
    breaks_assumptions = True
    drift_ppm: int

    def effect(self) -> NodeEffect:
        return NodeEffect(clock_drift_ppm=self.drift_ppm)
