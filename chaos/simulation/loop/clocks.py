"""Per-machine clocks with offset, drift and steps relative to true (simulation) time.

A machine has one oscillator, so drift affects both its monotonic and its wall clock. CLOCK_BOOTTIME keeps running while
the machine is paused. All arithmetic uses integers, so readings are reproducible.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from chaos.simulation.loop.event_loop import SimLoop

EPOCH_NS: Final = 1_800_000_000_000_000_000
"""Unix time at the start of every simulation (January 2027)."""
MILLION: Final = 1_000_000


class TrueClock:
    """The simulation's reference clock, without offset or drift. Implements `WallClock`."""

    __slots__ = ("_loop", "ppm")

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self.ppm = 0

    def now_ns(self) -> int:
        """Return nanoseconds since the simulation started."""
        return self._loop.now

    def wall_ns(self) -> int:
        """Return the true Unix time in nanoseconds."""
        return EPOCH_NS + self._loop.now

    def true_delay_ns(self, delay_ns: int) -> int:
        """Return the delay unchanged."""
        return delay_ns


class SimClock:
    """One machine's clocks. Implements `WallClock`.

    Args:
        loop: The source of true time.
        boot_ns: The current reading of CLOCK_BOOTTIME.
        wall_offset_ns: How far the wall clock is ahead of true time.
        rate_ppm: How much faster than true time both clocks run.
    """

    __slots__ = ("_anchor_ns", "_loop", "_reading_ns", "_seen_ns", "_wall_shift_ns", "_zero_ns", "on_rate", "ppm")

    def __init__(self, loop: SimLoop, *, boot_ns: int = 0, wall_offset_ns: int = 0, rate_ppm: int = 0) -> None:
        self._loop = loop
        self._anchor_ns = loop.now
        """True time of the last change of the rate."""
        self._zero_ns = boot_ns
        """Reading at the anchor."""
        self._wall_shift_ns = EPOCH_NS + loop.now + wall_offset_ns - boot_ns
        """Wall time minus CLOCK_BOOTTIME."""
        self.ppm = rate_ppm
        self.on_rate: Callable[[], None] = lambda: None
        """Called whenever the rate changes."""
        self._seen_ns, self._reading_ns = loop.now, boot_ns
        """Cache of the last reading, because one step often reads the clock several times."""

    def now_ns(self) -> int:
        """Return CLOCK_BOOTTIME in nanoseconds."""
        now = self._loop.now
        if now != self._seen_ns:
            elapsed = now - self._anchor_ns
            self._reading_ns = self._zero_ns + elapsed + elapsed * self.ppm // MILLION
            self._seen_ns = now
        return self._reading_ns

    def wall_ns(self) -> int:
        """Return CLOCK_REALTIME in nanoseconds."""
        return self.now_ns() + self._wall_shift_ns

    def true_delay_ns(self, delay_ns: int) -> int:
        """Convert a delay on this clock to true nanoseconds, rounding up."""
        if not self.ppm:
            return delay_ns
        return -(-delay_ns * MILLION // (MILLION + self.ppm))

    def set_rate(self, ppm: int) -> None:
        """Change the drift rate without a jump. Event loop timers that are already set keep their true deadline."""
        assert ppm > -MILLION, "a clock never runs backwards"
        self._zero_ns, self._anchor_ns = self.now_ns(), self._loop.now
        self.ppm = ppm
        self.on_rate()

    def step_wall(self, by_ns: int) -> None:
        """Step the wall clock."""
        self._wall_shift_ns += by_ns

    def reboot(self) -> None:
        """Reset CLOCK_BOOTTIME to 0. The wall clock is unaffected."""
        now_ns = self.now_ns()
        self._zero_ns, self._anchor_ns = 0, self._loop.now
        self._seen_ns, self._reading_ns = self._loop.now, 0
        self._wall_shift_ns += now_ns
