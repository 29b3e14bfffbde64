"""The node lease as the sandboxer enforces it: until when ``on_disconnect: stop`` workloads may run.

The deadline is on CLOCK_BOOTTIME. A lease belongs to one *registration*: the log index at which the cluster registered
the node. A node that was declared lost registers again, so a delayed start from before the loss carries an older
registration and is rejected.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Final

from agents.sandboxer.spec import STOP

LEASE_NS_MAX: Final = 3_600 * 1_000_000_000
"""Deadlines further in the future than this are rejected."""


class LeaseExpiredError(OSError):
    """The lease expired between fork and exec."""


@dataclass(frozen=True, slots=True)
class Lease:
    """A lease deadline and the registration it was granted for. Both are 0 before the first lease."""

    deadline_ns: int = 0
    registration: int = 0

    def is_valid(self, now_ns: int) -> bool:
        """Return whether the lease has not expired."""
        return now_ns < self.deadline_ns

    def allows(self, registration: int, now_ns: int) -> bool:
        """Return whether the lease is valid and belongs to `registration`."""
        return registration == self.registration and self.is_valid(now_ns)

    def renewed(self, deadline_ns: int, registration: int) -> Lease:
        """Return the lease after a renewal. Neither the deadline nor the registration ever decreases."""
        if registration < self.registration:
            return self
        return Lease(max(self.deadline_ns, deadline_ns), registration)


NO_LEASE: Final = Lease()


def may_run(lease: Lease, on_disconnect: str, registration: int, now_ns: int) -> bool:
    """Return whether the lease lets a workload start. Checked on the request, and again just before exec."""
    return on_disconnect != STOP or lease.allows(registration, now_ns)


def encode(lease: Lease, boot_id: str) -> bytes:
    """Encode a lease for storage on the node's cgroup."""
    return json.dumps({"boot": boot_id, "deadline_ns": lease.deadline_ns, "registration": lease.registration}).encode()


def decode(data: bytes | None, boot_id: str) -> Lease:
    """Inverse of `encode`. Return `NO_LEASE` if the data is missing, corrupt or from another boot."""
    try:
        fields = json.loads(data or b"")
        if fields["boot"] != boot_id:
            return NO_LEASE
        return Lease(int(fields["deadline_ns"]), int(fields["registration"]))
    except (ValueError, KeyError, TypeError):
        return NO_LEASE
