"""A replica's wall clock, overruled by the other replicas' clocks when it is far off.

Everything that a replica dates or expires uses this clock, so one wrong machine among three changes nothing. Within
`SKEW_NS_MAX` it is the machine's own clock: always using the median would add the network's jitter to every timestamp,
and void the error bound of commit wait.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from cluster.runtime.clock import WallClock

SKEW_NS_MAX: Final = 60_000_000_000
ROUND_TRIP_NS_MAX: Final = 10_000_000_000
"""A reading that may be older than this is ignored. After a pause, all peers would seem to be behind."""


class MajorityClock:
    """The median of the replicas' wall clocks, or the local one if that is close to it.

    Args:
        clock: The machine's clocks.
        last_ns: Returns the latest Unix time in the log. It decides between two equally large groups of clocks.
    """

    def __init__(self, clock: WallClock, last_ns: Callable[[], int]) -> None:
        self._clock = clock
        self._last_ns = last_ns
        self._offsets_ns: dict[str, int] = {}
        """Each peer's wall clock minus the local monotonic clock. That stays true while the peer is unreachable."""

    def local_ns(self) -> int:
        """Return this machine's own Unix time, which is what peers are told."""
        return self._clock.wall_ns()

    def observe(self, peer: str, wall_ns: int, round_trip_ns: int) -> None:
        """Record the Unix time in a peer's response that has just arrived, or nothing if it is 0."""
        if wall_ns and round_trip_ns <= ROUND_TRIP_NS_MAX:
            self._offsets_ns[peer] = wall_ns - self._clock.now_ns()

    def retain(self, members: Container[str]) -> None:
        """Forget the clocks of replicas that are no longer members."""
        self._offsets_ns = {peer: offset_ns for peer, offset_ns in self._offsets_ns.items() if peer in members}

    def wall_ns(self) -> int:
        """Return the Unix time in nanoseconds. It may jump."""
        local_ns = self._clock.wall_ns()
        return local_ns - self._error_ns(local_ns)

    @property
    def is_confirmed(self) -> bool:
        """Whether two clocks agree with `wall_ns`. Otherwise it rests on the local clock or on a log that may lag."""
        now_ns, wall_ns = self._clock.now_ns(), self.wall_ns()
        times_ns = [self._clock.wall_ns(), *(now_ns + offset_ns for offset_ns in self._offsets_ns.values())]
        return sum(abs(time_ns - wall_ns) <= SKEW_NS_MAX for time_ns in times_ns) >= 2

    @property
    def problem(self) -> str:
        """How the local clock differs from the others, as a predicate, or "" if it is not overruled."""
        error_ns = self._error_ns(self._clock.wall_ns())
        direction = "ahead of" if error_ns > 0 else "behind"
        return f"is {abs(error_ns) / 1e9:,.0f} s {direction} the other replicas' clocks" if error_ns else ""

    def _error_ns(self, local_ns: int) -> int:
        if not self._offsets_ns:
            return 0
        now_ns = self._clock.now_ns()
        times_ns = sorted([local_ns, *[now_ns + offset_ns for offset_ns in self._offsets_ns.values()]])
        low_ns, high_ns = times_ns[(len(times_ns) - 1) // 2], times_ns[len(times_ns) // 2]
        median_ns = low_ns if 2 * self._last_ns() <= low_ns + high_ns else high_ns
        return local_ns - median_ns if abs(local_ns - median_ns) > SKEW_NS_MAX else 0
