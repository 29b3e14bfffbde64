"""Put the sandboxer on the clock that it shares with its agent, if they have a fault file."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from agents.sandboxer.events import RecoveredState
from agents.sandboxer.linux.syscalls import LINUX, LinuxKernel
from agents.sandboxer.loop import Loop
from cluster.faults.fault_file import FaultyClock, path_beside, true_ns

RATE_CHECK_S: Final = 0.2
"""Nothing wakes the loop when the rate changes, and a lease must expire on the new rate."""


class NodeClock:
    """The event loop and the kernel of the sandboxer in `directory`. Without a fault file, they are the plain ones."""

    def __init__(self, directory: str) -> None:
        self._clock = FaultyClock.attach(path_beside(directory), "sandboxer")
        self.loop = _DriftingLoop(self._clock) if self._clock else Loop()
        self.kernel = _SkewedKernel(self._clock) if self._clock else LINUX
        self.true_ns = true_ns

    def convert(self, state: RecoveredState) -> RecoveredState:
        """Move the start times of adopted processes from the kernel's clock to the loop's."""
        skew_ns = self._clock.skew_ns() if self._clock else 0
        attempts = (
            replace(attempt, started_ns=attempt.started_ns + skew_ns) if attempt.started_ns else attempt
            for attempt in state.attempts
        )
        return replace(state, attempts=tuple(attempts))


class _DriftingLoop(Loop):
    def __init__(self, clock: FaultyClock) -> None:
        super().__init__()
        self._clock = clock

    def now_ns(self) -> int:
        return self._clock.now_ns()

    def _timeout_s(self) -> float:
        timeout_s = super()._timeout_s()
        return RATE_CHECK_S if timeout_s is None else min(RATE_CHECK_S, timeout_s / self._clock.rate)


class _SkewedKernel(LinuxKernel):
    def __init__(self, clock: FaultyClock) -> None:
        self._clock = clock

    def wall_ms(self) -> int:
        return self._clock.wall_ns() // 1_000_000
