"""Adapt the election timeout and the disk write timeout to measured latency.

A timeout is twice the highest recent latency. It grows at once but shrinks slowly. One measurement can at most double
it, so a partition or a hung write does not inflate it for long. This is a simpler form of Dynatune (arXiv 2507.15154).
"""

from __future__ import annotations

SAMPLES = 100
"""Number of consecutive low measurements needed before a timeout shrinks."""
LOCAL_FACTOR = 8
"""Beyond this multiple of its minimum, the election timeout no longer affects heartbeats or the disk timeout."""

_MARGIN = 2
_STEPS = 8


class AdaptiveTimeout:
    """A timeout that adapts between `min_ns` and `max_ns`.

    Attributes:
        timeout_ns: The current value. It moves in steps of `min_ns / 8`, so that it changes rarely.
        grew: Whether the last update increased it.
    """

    def __init__(self, min_ns: int, max_ns: int) -> None:
        assert 0 < min_ns <= max_ns, "invalid timeout bounds"
        self.timeout_ns = min_ns
        self.grew = False
        self._min_ns = min_ns
        self._max_ns = max_ns
        self._step_ns = max(1, min_ns // _STEPS)
        self._highest_ns = 0
        self._samples = 0
        self._last_sample_ns = 0

    def observe(self, latency_ns: int, now_ns: int) -> bool:
        """Record a latency that the timeout must exceed, and return whether the timeout changed.

        At most one sample per `min_ns / 8` counts towards shrinking, because a burst of fast samples says little about
        the future.
        """
        if self._min_ns == self._max_ns:
            return False
        target_ns = -(-_MARGIN * latency_ns // self._step_ns) * self._step_ns
        if target_ns > self.timeout_ns:
            return self._set(min(target_ns, 2 * self.timeout_ns, self._max_ns))
        if target_ns > self._highest_ns:
            self._highest_ns = target_ns
        if now_ns - self._last_sample_ns < self._min_ns // _STEPS:
            return False
        self._last_sample_ns = now_ns
        self._samples += 1
        # Shrink by at most half: the leader sends heartbeats at a quarter of the last reported timeout.
        # Above `LOCAL_FACTOR` the interval is constant, so the timeout can drop to there in one step.
        floor_ns = min(self.timeout_ns // 2, LOCAL_FACTOR * self._min_ns)
        return self._samples >= SAMPLES and self._set(max(self._highest_ns, floor_ns, self._min_ns))

    def _set(self, timeout_ns: int) -> bool:
        before, self.timeout_ns = self.timeout_ns, timeout_ns
        self._samples, self._highest_ns = 0, 0
        self.grew = timeout_ns > before
        return timeout_ns != before


class GracePeriod:
    """One more chance to answer, for peers or a disk that this replica could not hear because it did not run."""

    def __init__(self) -> None:
        self.until_ns = 0
        self._granted_ns = 0

    def grant(self, now_ns: int, duration_ns: int, *, answered_ns: int) -> None:
        """Begin a period, unless the last one went unanswered. A replica that keeps stalling thus still times out."""
        if answered_ns >= self._granted_ns:
            self._granted_ns, self.until_ns = now_ns, now_ns + duration_ns
