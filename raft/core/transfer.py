"""Leadership transfer (dissertation §3.10), on request or because the leader is catching up or has a slow or full disk.

During a transfer the leader appends nothing, so that a voter can catch up. The first voter with the whole log on disk
is sent `TimeoutNow`. It skips the pre-vote and bypasses leader stickiness, but is otherwise elected normally, so safety
does not depend on this module.

Invariant: a transfer blocks proposals for at most one election timeout.
"""

from __future__ import annotations

from raft.core.events import LeadershipTransferred, SlowDisks, TransferLeadership, TransferRefused, WritesTimed
from raft.core.progress import ProgressState
from raft.core.state import NEVER_NS, State
from raft.messages import Lag, TimeoutNow

SLOW_NS = 20_000_000
"""A disk with a write latency below this is never slow, however fast the others are."""
SLOW_FACTOR = 5
PERIODS = 3
"""Consecutive periods for which the leader's disk must be slow before it transfers leadership."""
RETRY_TIMEOUTS = 4
"""Election timeouts between the attempts of a leader that is not fit to lead. Each blocks proposals for up to one."""


class LeadershipTransfer:
    """The leadership transfer in progress, if any. Concurrent requests share it.

    Attributes:
        deadline_ns: When the transfer fails; `NEVER_NS` if there is none.
        in_progress: Whether there is a transfer. The leader must not append entries meanwhile.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._call_ids: list[int] = []
        self._targets: tuple[str, ...] | None = None
        self._transferee: str | None = None
        self.deadline_ns = NEVER_NS
        self.in_progress = False
        self._unfit_retry_ns = 0

    def request(self, event: TransferLeadership) -> None:
        """Start or join a transfer. Rejected if this replica is not the leader or no voter is eligible."""
        state = self._state
        if not state.is_leader:
            self._reject([event.id], "not-leader")
        elif self.in_progress:
            self._call_ids.append(event.id)
        elif not self._begin((event.to,) if event.to else None):
            self._reject([event.id], "no-successor")
        else:
            self._call_ids = [event.id]

    def try_transfer(self, targets: tuple[str, ...] | None) -> None:
        """Try to transfer leadership to one of `targets` (None: any voter), without a caller to notify."""
        if not self.in_progress:
            self._begin(targets)

    def leave_if_unfit(self) -> None:
        """Try to transfer leadership to a voter that is better off. Called after every step of an unfit leader.

        The successor must be strictly better off, so that equally full disks do not trade leadership.
        """
        state = self._state
        if self.in_progress or state.now_ns < self._unfit_retry_ns:
            return
        # `match` is 0 until the first reply, and so long the follower's space is unknown.
        known = {peer: one for peer, one in state.progress.items() if one.match}
        # If it is the disk that is stuck, `check_disk` decides: the followers' disks may be slow too.
        is_behind = state.catching_up or (state.lag_timer.is_stuck and state.lag is not Lag.LOG)
        targets = tuple(
            [peer for peer, one in known.items() if one.space < state.space or (is_behind and one.lag is Lag.NONE)]
        )
        if targets and self._begin(targets):
            self._unfit_retry_ns = state.now_ns + RETRY_TIMEOUTS * state.timeout_ns

    def _begin(self, targets: tuple[str, ...] | None) -> bool:
        """Start a transfer if any voter is eligible, and return whether it started."""
        state = self._state
        if not self._successors(targets):
            return False
        self._targets, self._transferee = targets, None
        self.deadline_ns, self.in_progress = state.now_ns + state.timeout_ns, True
        return True

    def advance(self) -> None:
        """Continue, complete or time out the transfer. Called after every step of the core."""
        state = self._state
        if not self.in_progress:
            return
        if state.leader is not None and state.leader != state.id:
            state.effects += [LeadershipTransferred(call_id, state.leader) for call_id in self._call_ids]
            self._unfit_retry_ns = 0  # only a failed attempt calls for a pause, and this replica may be elected again
            self._finish()
        elif state.now_ns >= self.deadline_ns:
            self._reject(self._call_ids, "no-successor")
            self._finish()
        elif state.is_leader and self._transferee is None:
            self._send_timeout_now()

    def _send_timeout_now(self) -> None:
        """Send `TimeoutNow` to a voter that has the whole log: the one with most room, then the most recently heard."""
        state = self._state
        last = state.log.last_index
        ready = [peer for peer in self._successors(self._targets) if state.progress[peer].match == last]
        if ready:
            progress = state.progress
            self._transferee = max(ready, key=lambda peer: (-progress[peer].space, progress[peer].heard_ns, peer))
            leases = state.configuration is not None and state.configuration.lease_ns > 0
            # A commit in this term implies that the leases of earlier leaders have expired.
            released = leases and state.log.term_at(state.commit_index) == state.term
            state.released_term = state.term if released else -1
            state.send(self._transferee, TimeoutNow(state.term, released))

    def _successors(self, targets: tuple[str, ...] | None) -> list[str]:
        """Return the other voters that replied within the election timeout and are not receiving a snapshot.

        A voter that has less room or is catching up would hand the leadership back. Only a diverged leader, which
        cannot serve, accepts one.
        """
        state = self._state
        configuration = state.configuration
        assert configuration is not None, "a leader has a configuration"
        since_ns = state.now_ns - state.timeout_ns
        return [
            peer
            for peer, progress in sorted(state.progress.items())
            if configuration.voters.get(peer) == progress.store
            and progress.state is not ProgressState.SNAPSHOT
            and progress.heard_ns >= since_ns
            and ((progress.space <= state.space and not progress.catching_up) or state.diverged)
            and (targets is None or peer in targets)
        ]

    def _reject(self, ids: list[int], code: str) -> None:
        self._state.effects += [TransferRefused(call_id, code, self._state.leader) for call_id in ids]

    def _finish(self) -> None:
        self._call_ids, self._transferee = [], None
        self.deadline_ns, self.in_progress = NEVER_NS, False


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
        if self._periods >= PERIODS and state.followers_can_take_over(delay_ns_max=state.timeout_ns):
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
