from __future__ import annotations

from collections import deque

from raft.state import State

BOOTSTRAP_INDEX = 1
"""Index of the bootstrap entry, which no leader wrote."""


class LeaderLease:
    """Let the leader serve reads without a quorum round, following LeaseGuard ("the log is the lease").

    Each committed entry of the leader's own term gives it a lease, measured from when it appended the entry. Any later
    leader has that entry (Leader Completeness). It commits nothing until the lease duration plus clock drift has passed
    since it last received an entry, installed a snapshot or started. Only writes renew a lease, so a leader that loses
    its quorum or its disk loses the lease too. Safety does not depend on leader stickiness.

    Invariant: while a leader serves reads by lease, no other leader commits. Inactive if the lease duration is 0.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._append_times: deque[tuple[int, int]] = deque()
        self._tracked_index = 0
        self._start_ns: int | None = None

    def on_elected(self) -> None:
        """Delay a new leader's commits until the leases of earlier terms have expired.

        There is no delay if the previous leader released its lease in a transfer, or if this is the cluster's first
        leader.
        """
        state = self._state
        lease_ns = state.configurations.lease_ns(state.commit_index, longest=True)
        wait_ns = lease_ns + -(-lease_ns * state.config.lease_drift_ppm // 1_000_000)
        no_wait = state.released_term == state.term - 1 or state.log.last_index == BOOTSTRAP_INDEX
        state.commits_from_ns = state.last_append_ns + wait_ns if lease_ns and not no_wait else 0
        self._append_times.clear()
        self._tracked_index, self._start_ns = state.log.last_index, None

    def advance(self) -> None:
        """Record when entries were appended, and renew the lease as they commit. Called after every leader step."""
        state, append_times = self._state, self._append_times
        if state.log.last_index > self._tracked_index:
            self._tracked_index = state.log.last_index
            append_times.append((self._tracked_index, state.now_ns))
        while append_times and append_times[0][0] <= state.commit_index:
            self._start_ns = append_times.popleft()[1]

    def is_valid(self) -> bool:
        """Return whether this leader may serve a read at its commit index without a quorum round."""
        state = self._state
        if not state.is_leader or self._start_ns is None or state.released_term == state.term:
            return False
        return state.now_ns < self._start_ns + state.configurations.lease_ns(state.commit_index, longest=False)

    def needs_renewal(self) -> bool:
        """Return whether half of the newest entry's lease has passed, so that a no-op should renew it."""
        state = self._state
        lease_ns = state.configurations.lease_ns(state.commit_index, longest=False)
        newest_ns = self._append_times[-1][1] if self._append_times else self._start_ns
        return lease_ns > 0 and newest_ns is not None and state.now_ns >= newest_ns + lease_ns // 2
