"""The agent's view of the node lease: deadline, heartbeat interval and trace sampling.

The deadline counts from when the confirmed heartbeat was *sent*. The leader counts from its receipt, which is later, so
the leader never declares a node lost while that node still considers its lease valid. The sandboxer enforces the
deadline.
"""

from __future__ import annotations

from typing import Final

from cluster.protocols import Clock
from scheduler.model.agent_protocol import RENEWALS_PER_LEASE, SPARSE_RENEWALS_PER_LEASE

MS_NS: Final = 1_000_000
CONFIRM_TIMEOUT_DIVISOR: Final = 3
"""The agent switches replica after 1/N of the lease without a confirmation, which is two missed heartbeats."""
CONFIRM_TIMEOUT_S: Final = 3.0
"""Used when the replica does not announce a lease duration."""


def now_ns(clock: Clock) -> int:
    """Read the lease clock. Like the leader's clock, it keeps running while the machine is suspended."""
    return clock.now_ns()


def deadline_ns(sent_ns: int, lease_ns: int) -> int:
    """Return the lease deadline granted by a confirmed heartbeat that was sent at `sent_ns`."""
    return sent_ns + lease_ns


def heartbeat_timing(lease_ms: int, heartbeat_s: float, confirm_timeout_s: float) -> tuple[float, float]:
    """Return (heartbeat interval, confirmation timeout) in seconds. `lease_ms` is 0 if unknown."""
    if not lease_ms:
        return heartbeat_s, confirm_timeout_s or CONFIRM_TIMEOUT_S
    lease_s = lease_ms / 1000
    return min(heartbeat_s, lease_s / RENEWALS_PER_LEASE), confirm_timeout_s or lease_s / CONFIRM_TIMEOUT_DIVISOR


def sparse_extra_s(lease_ms: int, required_interval_s: float) -> float:
    """Return the seconds that sparse heartbeats add to both results of `heartbeat_timing`, or 0 for normal ones."""
    required_ms = min(round(required_interval_s * 1000), lease_ms // SPARSE_RENEWALS_PER_LEASE)
    return max(0, required_ms - lease_ms // RENEWALS_PER_LEASE) / 1000


class LeaseTraceSampler:
    """Choose which lease confirmations to trace: every grant, and one renewal in `sample` (0 for none)."""

    def __init__(self, sample: int) -> None:
        self.sample = sample
        self._deadline_ns = 0
        self._registration = 0
        self._renewed = 0

    def confirmed(self, at_ns: int, deadline_ns: int, registration: int) -> str:
        """Return "grant" for a new lease, "renew" for a sampled renewal, and "" otherwise."""
        fresh = at_ns >= self._deadline_ns or registration != self._registration
        self._deadline_ns, self._registration = max(self._deadline_ns, deadline_ns), registration
        if fresh:
            return "grant"
        self._renewed += 1
        return "renew" if self.sample > 0 and self._renewed % self.sample == 0 else ""
