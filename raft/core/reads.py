"""Linearizable reads without log writes: ReadIndex (dissertation §6.4) and leader leases.

Invariant: a read sees every write acknowledged before the read was requested. The read index comes from a leader that
has committed an entry of its own term. It is released only after a majority answers a heartbeat round that started
after the request, which proves that no newer leader existed then. A valid lease replaces the round.

A follower gets the read index from the leader and serves the read from its own state. Its request shows that it was
still in the leader's term after the read began, just as its answer to a round would. If the follower and the leader
are a majority, as with three voters, no round is needed. An observer is part of no majority, so its request proves
nothing. The observers' reads share one round of the voters per batch interval.
"""

from __future__ import annotations

from collections import deque

from raft.core.events import ReadReady, ReadRefused, ReadRequested
from raft.core.quorum import jointly_agreed, jointly_won
from raft.core.replication import Replication
from raft.core.state import NEVER_NS, State
from raft.messages import ReadIndexRequest, ReadIndexResponse

BOOTSTRAP_INDEX = 1
"""Index of the bootstrap entry, which no leader wrote."""

ROUNDS_MAX = 4
"""Maximum concurrent quorum rounds for reads. Further reads share the next round or heartbeat."""
FORWARDED_GAP_NS_PER_FOLLOWER = 3_000_000
"""A follower's read starts a round no sooner than this after the previous one: 12 ms with five replicas.

A round costs two messages for each follower, and every follower reads. Without a gap, the leader's work would grow with
the square of the cluster's size.
"""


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


PendingRead = int | tuple[str, int]
"""A local call id, or (follower, request number) for a forwarded read."""


class Reads:
    """Pending reads on a leader or follower.

    Reads wait in `_waiting` for the next quorum round. `_urgent` means that one of them needs the round to start now.

    Attributes:
        retry_deadline_ns: When a follower resends its request to the leader.
    """

    def __init__(self, state: State, replication: Replication, leases: LeaderLease) -> None:
        self._state = state
        self._replication = replication
        self._leases = leases
        self._waiting: list[PendingRead] = []
        self._urgent = False
        self._last_round_ns = -NEVER_NS
        self._rounds: deque[tuple[int, int, list[PendingRead]]] = deque()
        self._forwarded: dict[int, tuple[int, ...]] = {}
        self._forwarded_to: tuple[int, str | None] = (0, None)
        self._number = 0
        self.retry_deadline_ns = NEVER_NS

    def request(self, event: ReadRequested) -> None:
        """Queue, forward or reject reads. `advance` completes the queued ones."""
        state = self._state
        if state.is_leader and not state.diverged:
            if event.wait_ns and state.progress and self._committed_in_term():
                self._waiting += event.ids
                self._replication.heartbeat_by(state.now_ns + event.wait_ns)
            else:
                self._serve_or_queue(event.ids, by_lease=event.anywhere)
        elif event.anywhere and not state.is_leader and state.leader is not None:
            self._forward(event.ids)
        else:
            state.effects += [ReadRefused(read, "not-leader", state.leader) for read in event.ids]

    def heartbeat(self) -> None:
        """Send the leader's heartbeat, as a quorum round if reads are waiting."""
        if self._waiting and self._committed_in_term():
            self._begin_round()
        else:
            self._replication.heartbeat()

    def advance(self, *, may_write: bool) -> None:
        """Release the reads that a majority has confirmed, and start the next round if needed."""
        state = self._state
        if self._forwarded:
            self._retry_forwarded()
        else:
            self.retry_deadline_ns = NEVER_NS
        if not self._waiting and not self._rounds:
            return
        if not state.is_leader or state.diverged:
            self._reject_all()
            return
        self._release()
        if not self._urgent or len(self._rounds) >= ROUNDS_MAX or not self._committed_in_term():
            return
        if may_write and self._leases.needs_renewal():
            self._replication.append_noop()  # renews the lease for later reads
        self._begin_round()
        self._release()

    # -- the leader ----------------------------------------------------------------------------

    def on_request(self, sender: str, store: str, request: ReadIndexRequest) -> None:
        """Serve or queue a follower's request. If it is ignored, the follower retries or finds the new leader."""
        state = self._state
        if not state.is_leader or request.term != state.term or state.diverged:
            return
        reads = ((sender, request.number),)
        next_round_ns = self._last_round_ns + self._round_gap_ns(sender)
        if self._committed_in_term() and jointly_won(state.halves, {store: True, state.config.store_id: True}):
            self._replication.announce_commit()  # the follower cannot serve the read until it has applied the index
            self._respond(reads, state.commit_index)
        elif state.now_ns < next_round_ns and not self._leases.is_valid():
            self._waiting += reads
            self._replication.heartbeat_by(next_round_ns)
        else:
            self._serve_or_queue(reads, by_lease=True)

    def _round_gap_ns(self, sender: str) -> int:
        """Return how long after the previous round a read from `sender` may start the next."""
        state = self._state
        if sender in state.observers:
            return state.config.observer_interval_ns
        return FORWARDED_GAP_NS_PER_FOLLOWER * (len(state.progress) - len(state.observers))

    def _serve_or_queue(self, reads: tuple[PendingRead, ...], *, by_lease: bool) -> None:
        if by_lease and self._leases.is_valid():
            self._respond(reads, self._state.commit_index, by_lease=True)
        else:
            self._waiting += reads
            self._urgent = True

    def _begin_round(self) -> None:
        state, sequence = self._state, self._replication.begin_round()
        self._rounds.append((sequence, state.commit_index, self._waiting))
        self._last_round_ns = state.now_ns
        self._waiting, self._urgent = [], False

    def _respond(
        self, reads: tuple[PendingRead, ...] | list[PendingRead], index: int, *, by_lease: bool = False
    ) -> None:
        state = self._state
        for one in reads:
            if isinstance(one, int):
                state.effects.append(ReadReady(one, index, by_lease))
            else:
                state.send(one[0], ReadIndexResponse(state.term, one[1], index))

    def _committed_in_term(self) -> bool:
        state = self._state
        return state.log.term_at(state.commit_index) == state.term

    def _release(self) -> None:
        if not self._rounds:
            return
        state = self._state
        confirmed = {progress.store: progress.sequence_acked for progress in state.progress.values()}
        confirmed[state.config.store_id] = self._replication.sequence
        upto = jointly_agreed(state.halves, confirmed)
        while self._rounds and self._rounds[0][0] <= upto:
            _, index, reads = self._rounds.popleft()
            self._respond(reads, index)

    def _reject_all(self) -> None:
        """Reject all pending reads, because leadership was lost or the state diverged."""
        reads = [one for _, _, batch in self._rounds for one in batch] + self._waiting
        self._rounds.clear()
        self._waiting, self._urgent = [], False
        self._reject([one for one in reads if isinstance(one, int)])

    def _reject(self, ids: list[int]) -> None:
        leader = self._state.leader
        code = "no-quorum" if leader is None else "not-leader"
        self._state.effects += [ReadRefused(read, code, leader) for read in ids]

    # -- a follower ----------------------------------------------------------------------------

    def on_response(self, response: ReadIndexResponse) -> None:
        """Release the reads of this request and of all earlier ones."""
        if response.term != self._state.term or response.number not in self._forwarded:
            return  # from another leader, or meant for a previous process
        for number in [forwarded for forwarded in self._forwarded if forwarded <= response.number]:
            self._respond(self._forwarded.pop(number), response.index)

    def _forward(self, ids: tuple[int, ...]) -> None:
        state = self._state
        assert state.leader is not None, "the leader must be known"
        if not self._number:
            self._number = int.from_bytes(state.rng.token(6))  # so that responses to a previous process never match
        self._number += 1
        self._forwarded[self._number] = ids
        self._forwarded_to = (state.term, state.leader)
        self.retry_deadline_ns = state.now_ns + state.timeout_ns // 2
        state.send(state.leader, ReadIndexRequest(state.term, self._number))

    def _retry_forwarded(self) -> None:
        """Retry after a timeout or a leader change, or reject the reads if there is no leader.

        Earlier requests stay pending, because their responses may only be slow.
        """
        state = self._state
        if (state.term, state.leader) == self._forwarded_to and state.now_ns < self.retry_deadline_ns:
            return
        if not state.is_leader and state.leader is not None:
            self._forward(())
            return
        ids = [read for batch in self._forwarded.values() for read in batch]
        self._forwarded = {}
        if state.is_leader:
            self._waiting += ids
            self._urgent = True
        else:
            self._reject(ids)
