"""Decide when an idle replica probes its disk, and when a probe counts as hung. No I/O.

An overdue probe changes only the replica's status. If it deposed a leader or moved a shard, a pause of storage that the
replicas share would stop the lease renewals of a cluster that has nothing to write.
"""

from __future__ import annotations

PROBE_PERIOD_S = 1.0
OVERDUE_PERIODS = 3
"""Periods are counted instead of time, so that a stall of the process counts only once."""


class DiskProbe:
    """Keep at most one probe in flight, and none while the log's own writes show that the disk works."""

    def __init__(self) -> None:
        self._frames = 0
        self._is_in_flight = False
        self._waited_periods = 0
        self._probe_periods = 0  # since the last probe began, whatever the log has written meanwhile
        self._extra_periods = 0

    @property
    def is_overdue(self) -> bool:
        """Whether the disk appears to hang."""
        return self._waited_periods >= OVERDUE_PERIODS + self._extra_periods

    def on_period(self, frames: int) -> bool:
        """Return whether to start a probe, given the number of log frames that have been written so far."""
        self._probe_periods += 1
        if frames != self._frames:
            self._frames, self._waited_periods = frames, 0
            return False
        if self._is_in_flight:
            self._waited_periods += 1
            return False
        self._is_in_flight, self._probe_periods = True, 0
        return True

    def on_finished(self) -> None:
        """Record that the probe has returned. After a slow probe, the next one gets up to twice as long."""
        self._extra_periods = min(self._probe_periods, OVERDUE_PERIODS)
        self._is_in_flight, self._waited_periods = False, 0
