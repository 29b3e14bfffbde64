"""Drive membership changes on the leader: add and remove members, replace wiped stores and promote learners.

See §6 and dissertation §4.1, §4.2.1 and §4.3. A replica n3 whose store c was wiped returns through these
configurations:

    voters n1:a n2:b n3:c                                 n3 asks to join with the new store d
    voters n1:a n2:b | old n1:a n2:b n3:c, learner n3:d   joint: n1 and n2 suffice for both majorities
    voters n1:a n2:b, learner n3:d                        store c is retired; d receives the log
    voters n1:a n2:b n3:d | old n1:a n2:b                 d has caught up
    voters n1:a n2:b n3:d

A newly added replica starts at the third line. A removal uses a joint configuration like the second.

Invariants:
- A change starts only after the previous one is committed and the leader has committed an entry of its own term
  (dissertation §4.1 and its 2015 erratum).
- A replaced store never returns.
- A store campaigns only if its own log lists it as a voter.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from raft.core.confchange import (
    QUORUM_AT_RISK,
    RemoveMember,
    begin_change,
    check_change,
    is_satisfied,
    leave_joint,
    no_such_member,
    promote,
    replace_store,
)
from raft.core.events import ChangeMembers, ChangeRefused, MembersChanged, Role
from raft.core.progress import ProgressState
from raft.core.replication import Replication
from raft.core.state import State
from raft.messages import Configuration

SLOW_TIMEOUTS = 8
"""Election timeouts that a removal waits for unresponsive voters, in case they are only slow."""
SLOW_NS_MAX = 3_000_000_000
"""The limit on that wait, so that the refusal comes before the caller's deadline however long the timeout is."""
LAG_ENTRIES_MAX = 1024
"""A learner counts as caught up only if it is at most this many entries behind."""


class _JoinAttempt(Struct):
    """A store's uninterrupted series of join requests: the times of the first and the last."""

    store: str
    since_ns: int
    last_ns: int


class _CatchUpRound(Struct):
    """A round in which a learner replicates up to `end`, the last index when it started (dissertation §4.2.1)."""

    store: str
    end: int
    started_ns: int


class Membership:
    """The leader's membership state. None of it is persisted; a new leader relies on requests being retried."""

    def __init__(self, state: State, replication: Replication) -> None:
        self._state = state
        self._replication = replication
        self._joining: dict[str, _JoinAttempt] = {}
        self._rounds: dict[str, _CatchUpRound] = {}
        self._changes: list[ChangeMembers] = []

    def start(self) -> None:
        """Reset all state after winning an election."""
        self._joining, self._rounds, self._changes = {}, {}, []

    def request(self, event: ChangeMembers) -> None:
        """Queue an operator's change. It starts once the earlier ones are done."""
        state = self._state
        configuration = state.configuration
        if not state.is_leader or configuration is None:
            state.effects.append(ChangeRefused(event.id, "not-leader", state.leader))
        elif isinstance(event.change, RemoveMember) and is_satisfied(configuration, event.change):
            rejection = no_such_member(event.change)
            state.effects.append(ChangeRefused(event.id, rejection.code, state.leader, rejection.message))
        else:
            self._changes.append(event)

    def on_join_request(self, sender: str, store: str) -> None:
        """Record a join request from a store that is not in the configuration."""
        state = self._state
        configuration = state.configuration
        if not state.is_leader or configuration is None:
            return
        if sender not in state.members and sender not in configuration.addresses:
            return  # an unknown replica id must be added by an operator first
        known, now_ns = self._joining.get(sender), state.now_ns
        if known is None or known.store != store or now_ns - known.last_ns > state.timeout_ns:
            self._joining[sender] = known = _JoinAttempt(store, now_ns, now_ns)
        known.last_ns = now_ns

    def advance(self) -> None:
        """Start the next configuration change if one is due. Called after every leader step."""
        state = self._state
        if state.configuration_settled and not self._joining and not self._changes:
            return
        configuration = state.configuration
        assert configuration is not None, "a leader has a configuration"
        timeout_ns = state.timeout_ns
        self._joining = {name: one for name, one in self._joining.items() if state.now_ns - one.last_ns <= timeout_ns}
        self._update_rounds(configuration)
        committed = state.configurations.index <= state.commit_index
        if not committed or state.log.term_at(state.commit_index) != state.term:
            return
        if configuration.outgoing:
            if configuration.autoleave:
                self._replication.reconfigure(leave_joint(configuration))
        elif self._start_next_change(configuration):
            pass  # an operator's change takes priority
        elif not state.is_voter:
            self._replication.heartbeat()  # announces the commit, so that followers need not wait for the next leader
            state.become(Role.FOLLOWER, None, "a configuration without this leader was committed (§4.2.2)")
        elif (replacement := self._next_replacement(configuration)) is not None:
            self._replication.reconfigure(replace_store(configuration, *replacement))
        elif (learner := self._caught_up_learner(configuration)) is not None:
            self._replication.reconfigure(promote(configuration, learner))
        elif configuration.lease_ns != state.config.lease_ns:
            self._replication.reconfigure(replace(configuration, lease_ns=state.config.lease_ns))
        if state.is_leader:
            self._replication.advance_commit()  # the leader's own disk may satisfy the new quorum

    def _start_next_change(self, configuration: Configuration) -> bool:
        """Complete or reject queued changes until one can be started, and return whether one was started."""
        state = self._state
        if self._changes and self._awaits_first_replies():
            return False
        while self._changes:
            event = self._changes[0]
            if not is_satisfied(configuration, event.change):
                rejection = check_change(configuration, event.change, self._is_active)
                if rejection is None:
                    self._replication.reconfigure(begin_change(configuration, event.change))
                    return True
                waited_ns = state.now_ns - event.now_ns
                wait_ns_max = min(SLOW_TIMEOUTS * state.timeout_ns, SLOW_NS_MAX)
                if rejection.code == QUORUM_AT_RISK and waited_ns < wait_ns_max:
                    return False
                state.effects.append(ChangeRefused(event.id, rejection.code, state.leader, rejection.message))
            else:
                state.effects.append(MembersChanged(event.id, state.configurations.index))
            self._changes.pop(0)
        return False

    def _awaits_first_replies(self) -> bool:
        """Return whether a follower has not yet replied to this new leader and still has time to.

        Until then a dead replica looks active, and a removal could wrongly count on it.
        """
        since_ns = self._state.now_ns - self._state.timeout_ns
        return any(one.heard_ns == one.started_ns >= since_ns for one in self._state.progress.values())

    def _is_active(self, replica: str) -> bool:
        """Return whether the replica's current store was heard from within the election timeout."""
        state = self._state
        progress = state.progress.get(replica)
        since_ns = state.now_ns - state.timeout_ns
        return replica == state.id or (progress is not None and progress.heard_ns >= since_ns)

    def _next_replacement(self, configuration: Configuration) -> tuple[str, str] | None:
        """Return (replica, new store) for the first store that should be replaced or added.

        The new store must have sent requests for a whole election timeout, so that a delayed message cannot add a store
        that no longer exists. Any old store must have been silent as long, so that two processes with the same replica
        id do not keep replacing each other.
        """
        state, timeout_ns = self._state, self._state.timeout_ns
        for replica, attempt in sorted(self._joining.items()):
            progress = state.progress.get(replica)
            if attempt.store in configuration.retired or (progress is not None and progress.store == attempt.store):
                del self._joining[replica]
            elif attempt.last_ns - attempt.since_ns >= timeout_ns and (
                progress is None or state.now_ns - progress.heard_ns > timeout_ns
            ):
                return replica, attempt.store
        return None

    def _update_rounds(self, configuration: Configuration) -> None:
        """Start a new catch-up round for each learner that has none, or that finished the last one too slowly."""
        state = self._state
        for replica in configuration.learners:
            progress, known = state.progress.get(replica), self._rounds.get(replica)
            if progress is None:
                continue
            stale = known is None or known.store != progress.store
            if stale or (known is not None and progress.match >= known.end and not self._in_time(known)):
                self._rounds[replica] = _CatchUpRound(progress.store, state.log.last_index, state.now_ns)

    def _in_time(self, known: _CatchUpRound) -> bool:
        return self._state.now_ns - known.started_ns <= self._state.timeout_ns

    def _caught_up_learner(self, configuration: Configuration) -> str | None:
        """Return a learner that finished a round within an election timeout and is close to the end of the log."""
        state = self._state
        for replica in sorted(configuration.learners):
            progress, known = state.progress.get(replica), self._rounds.get(replica)
            if replica in configuration.observers or progress is None or known is None:
                continue
            if progress.match < known.end or not self._in_time(known):
                continue
            if progress.state is ProgressState.REPLICATE and state.log.last_index - progress.match <= LAG_ENTRIES_MAX:
                return replica
        return None
