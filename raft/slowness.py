from __future__ import annotations

from raft.effects import SlowDisks
from raft.events import WritesTimed
from raft.state import State
from raft.transfer import LeadershipTransfer

SLOW_NS = 20_000_000
"""A disk with a write latency below this is never slow, however fast the others are."""
SLOW_FACTOR = 5
PERIODS = 3
"""Consecutive periods for which the leader's disk must be slow before it transfers leadership."""


class SlowDiskDetector:
    """Detect slow disks, and transfer leadership if the leader has one.

    Followers report their write latency in heartbeat replies. A disk is slow relative to the fastest one, so a cluster
    of equally old disks has none. Commits do not need the leader's disk, but a slow one delays snapshots and votes and
    may hang next.

    Attributes:
        disks: (replica, write latency in ns) for each slow disk.
    """

    def __init__(self, state: State, transfer: LeadershipTransfer) -> None:
        self._state = state
        self._transfer = transfer
        self._periods = 0
        self.disks: tuple[tuple[str, int], ...] = ()

    def on_writes_timed(self, event: WritesTimed) -> None:
        """Compare write latencies at the end of a period, and start a transfer if the local disk stays slow."""
        state = self._state
        state.write_ns = event.write_ns
        if not state.is_leader:
            self._periods, self.disks = 0, ()
            return
        latencies = self._latencies()
        best_ns = min(latencies.values(), default=0)
        limit_ns = max(SLOW_NS, SLOW_FACTOR * best_ns)
        slow = tuple([(name, latency_ns) for name, latency_ns in sorted(latencies.items()) if latency_ns >= limit_ns])
        names = [name for name, _ in slow]
        if names != [name for name, _ in self.disks]:
            state.effects.append(SlowDisks(slow, best_ns))
        self.disks = slow
        self._periods = self._periods + 1 if state.id in names else 0
        if self._periods >= PERIODS:
            self._transfer.try_transfer(tuple([name for name in latencies if name not in names]))

    def _latencies(self) -> dict[str, int]:
        """Return the write latency of each replica that reported one recently."""
        state = self._state
        since_ns = state.now_ns - state.timeout_ns
        latencies = {
            peer: progress.write_ns
            for peer, progress in state.progress.items()
            if progress.write_ns and progress.heard_ns >= since_ns
        }
        return {state.id: state.write_ns, **latencies} if state.write_ns else latencies
