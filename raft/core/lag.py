"""Measure whether a replica stores and applies the entries that it knows to be committed.

The measure is time, not a number of entries. A hung replica of a quiet cluster lacks only one entry, and a healthy
replica of a busy cluster may lack hundreds. A replica of an idle cluster lacks none, so it never lags.
"""

from __future__ import annotations

LAG_NS = 2_000_000_000
"""A replica has this long, plus one election timeout, to store and apply a committed entry."""
_STEPS_MIN = 4
"""The limit takes at least this many updates to pass, so that one stall of the process does not look like lag."""


class LagTimer:
    """Time one committed index after another, until each is stored and applied.

    Attributes:
        is_lagging: An index took too long, and the replica has not recovered since.
        is_stuck: It has not completed a single entry within the limit. Load alone never causes this.
        target_index: The index that is being timed.
    """

    def __init__(self) -> None:
        self.is_lagging = False
        self.is_stuck = False
        self.target_index = 0
        self._done_index = 0
        self._updated_ns = 0
        self._waited_ns = 0
        self._stuck_ns = 0

    def update(self, now_ns: int, done_index: int, commit_index: int, limit_ns: int) -> None:
        """Record that the entries up to `done_index` are stored and applied, of `commit_index` committed ones."""
        if self._done_index < self.target_index:
            elapsed_ns = min(now_ns - self._updated_ns, limit_ns // _STEPS_MIN)
            self._waited_ns += elapsed_ns
            self._stuck_ns += elapsed_ns
        has_everything = done_index >= commit_index
        if has_everything or done_index > self._done_index:
            self._stuck_ns = 0
        self._updated_ns, self._done_index = now_ns, done_index
        self.is_stuck = self._stuck_ns >= limit_ns

        if has_everything or done_index >= self.target_index:
            # Recovery has a stricter limit, or a replica that is just too slow would flap with every index.
            if has_everything or 0 < self._waited_ns < limit_ns // 2:
                self.is_lagging = False
            self.target_index, self._waited_ns = commit_index, 0
        elif self._waited_ns >= limit_ns:
            self.is_lagging = True
