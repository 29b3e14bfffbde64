"""Leader election: pre-vote, voting and leader stickiness (§5.2, §5.4.1; dissertation §4.2.3, §6.2, §9.6).

Invariants:
- Election Safety: at most one leader per term, because each voter casts one durable vote per term and majorities
  overlap.
- Leader Completeness: only a candidate whose log is as up to date as a majority's can win.
"""

from __future__ import annotations

from raft.effects import Role
from raft.messages import TimeoutNow, VoteReply, VoteRequest
from raft.quorum import jointly_lost, jointly_won, majority
from raft.state import NEVER_NS, State

LOTS = 1 << 16


class Ballot:
    """The responses to one vote or pre-vote round.

    Attributes:
        votes: Maps store id to whether it granted its vote.
        tiebreak: Random number that orders competing pre-candidates with equal logs.
        outranked: Pre-candidates that were already rejected once in favour of this one.
    """

    def __init__(self, lot: int = 0) -> None:
        self.answers: dict[str, bool] = {}
        self.lot = lot
        self.preferred_to: dict[str, bool] = {}


class Elections:
    """Campaign and vote. Methods that can decide an election return whether this replica won."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._ballot = Ballot()

    def timeout(self, why: str = "no leader was heard within the election timeout") -> None:
        """Start a pre-vote because the election timeout expired (dissertation §9.6).

        A pre-vote does not raise the term, so a partitioned or lagging replica cannot depose the leader when it
        returns.
        """
        state = self._state
        state.arm_election()
        if not state.votes:  # learners never campaign (dissertation §4.2.1)
            state.become(Role.FOLLOWER, None, why)
            return
        if state.disk_stalls():
            return  # it could not persist a new term or vote, and would only disrupt the election
        state.become(Role.PRE_CANDIDATE, None, why)
        self._ballot = Ballot(state.dice.below(LOTS))
        self._ballot.answers[state.config.store_id] = True
        self._ask(state.term + 1, pre=True)
        self._count()

    def leader_gone(self, peer: str) -> None:
        """Start a pre-vote at once if `peer`, whose process appears to have exited, is the leader.

        A wrong guess is safe: the pre-vote fails unless a majority has lost the leader too.
        """
        state = self._state
        if state.role is Role.FOLLOWER and state.leader == peer:
            state.leader_heard_ns = -NEVER_NS
            self.timeout(f"the connection to {peer} closed and reconnecting is refused")

    def stand_in(self, sender: str, message: TimeoutNow) -> None:
        """Campaign at once, without a pre-vote, to complete a leadership transfer (dissertation §3.10).

        Duplicate and late messages are ignored, because the term or role has changed by then.
        """
        state = self._state
        mine = message.term == state.term and state.role is Role.FOLLOWER and state.leader in (None, sender)
        if mine and state.votes and not state.disk_stalls():
            state.released_term = message.term if message.released else -1
            self._campaign(f"{sender} hands its leadership over", transfer=True)

    def _campaign(self, why: str, *, transfer: bool) -> None:
        """Become a candidate in a new term. Vote requests wait until the replica's own vote is durable (§5.2)."""
        state = self._state
        state.become(Role.CANDIDATE, None, why, term=state.term + 1, vote=state.id)
        state.arm_election()
        self._ballot = Ballot()
        self._ask(state.term, pre=False, transfer=transfer)

    def _ask(self, term: int, *, pre: bool, transfer: bool = False) -> None:
        log = self._state.log
        request = VoteRequest(
            term, log.last_index, log.last_term, pre, transfer, self._state.stamp_ns, self._ballot.lot
        )
        for peer in self._state.peers:
            if any(self._state.members[peer] in half for half in self._state.halves):
                self._state.send(peer, request, after_persist=not pre)

    def own_vote_durable(self) -> bool:
        """Count the candidate's own vote once it is durable, and return whether that wins the election."""
        state = self._state
        if state.role is not Role.CANDIDATE or not state.durability.hard_state_durable:
            return False
        self._ballot.answers[state.config.store_id] = True
        return self._count()

    def answer_pre_vote(self, sender: str, request: VoteRequest) -> None:
        """Reply whether this replica would vote for the sender. The reply is not binding (dissertation §9.6).

        Followers notice a dead leader at the same time. To avoid a split vote, the pre-candidate with the shorter log,
        or else the lower tiebreak, withdraws. A follower that gets a request from a replica with a shorter log
        campaigns at once.
        """
        state = self._state
        free = request.term > state.term and not self._sticks(request)
        behind = not self._is_up_to_date(request.last_term, request.last_index)
        stands = state.role is Role.PRE_CANDIDATE
        granted = free and not behind and not (stands and self._goes_before(sender, request))
        term = request.term if granted else state.term
        state.send(sender, VoteReply(term, granted, True, request.sent_ns))
        if granted and stands and self._place(request) > self._own_place():
            state.become(Role.FOLLOWER, None, f"{sender} is also campaigning and has priority")
            state.arm_election()
        elif free and behind and state.role is Role.FOLLOWER:
            state.election_deadline_ns = state.now_ns

    def answer_vote(self, sender: str, request: VoteRequest) -> None:
        """Grant or reject a vote request (§5.2, §5.4.1)."""
        state = self._state
        if request.term > state.term and self._sticks(request):
            state.send(sender, VoteReply(state.term, False, False, request.sent_ns))
            return
        if request.term > state.term:
            state.become(Role.FOLLOWER, None, f"{sender} is a candidate in a newer term", term=request.term)
        granted = (
            request.term == state.term
            and state.voted_for in (None, sender)
            and self._is_up_to_date(request.last_term, request.last_index)
        )
        if granted:
            assert not state.leads, "a leader voted for itself and for nobody else"
            state.vote(sender)
            state.arm_election()
        state.send(sender, VoteReply(state.term, granted, False, request.sent_ns), after_persist=True)

    def count_reply(self, store: str, reply: VoteReply) -> bool:
        """Record a store's vote response, and return whether this replica has won."""
        state = self._state
        awaited = Role.PRE_CANDIDATE if reply.pre else Role.CANDIDATE
        asked_term = state.term + 1 if reply.pre else state.term
        may_differ = reply.pre and not reply.granted  # other term mismatches come from an old round or a sticky voter
        if state.role is not awaited or (reply.term != asked_term and not may_differ):
            return False
        answers = self._ballot.answers
        answers[store] = answers.get(store, False) or reply.granted  # a late rejection cannot undo a grant
        return self._count()

    def _count(self) -> bool:
        state, answers = self._state, self._ballot.answers
        if jointly_won(state.halves, answers):
            if state.role is Role.CANDIDATE:
                return state.durability.hard_state_durable  # otherwise recounted once durable
            self._campaign("a majority would vote for it", transfer=False)
        elif jointly_lost(state.halves, answers):
            state.become(Role.FOLLOWER, state.leader, "a majority refused its vote")
        return False

    def _sticks(self, request: VoteRequest) -> bool:
        """Return whether to reject the request because the leader is still active (§6; dissertation §4.2.3).

        This stickiness stops a replica that cannot reach the leader from disrupting a majority that can.
        """
        return not request.transfer and (self._state.leads or self._state.hears_leader())

    def _goes_before(self, sender: str, request: VoteRequest) -> bool:
        """Return whether this pre-candidate should reject a competing one.

        It does so at most once per competitor, in case its own request was lost, and never after the competitor has
        rejected it. Otherwise it could block a replica that can win.
        """
        ballot = self._ballot
        if ballot.answers.get(self._state.members.get(sender, "")) is False or sender in ballot.preferred_to:
            return False
        if self._own_place() <= self._place(request):
            return False
        ballot.preferred_to[sender] = True
        return True

    def _own_place(self) -> tuple[int, int, int]:
        log = self._state.log
        return log.last_term, log.last_index, self._ballot.lot

    @staticmethod
    def _place(request: VoteRequest) -> tuple[int, int, int]:
        return request.last_term, request.last_index, request.lot

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """§5.4.1: the candidate's log ends in a later term, or in the same term and is at least as long."""
        log = self._state.log
        return (last_term, last_index) >= (log.last_term, log.last_index)

    def lead(self) -> None:
        """Become leader. `Core` then appends the new term's no-op (§8)."""
        state = self._state
        assert state.durability.hard_state_durable, "a leader's term is durable before it leads"
        why = " and ".join([self._counted(half) for half in state.halves])
        state.become(Role.LEADER, state.id, f"elected by {why}")

    def _counted(self, half: tuple[str, ...]) -> str:
        granted = sum([self._ballot.answers.get(store, False) for store in half])
        return f"{granted} of {len(half)} voters (a majority is {majority(len(half))})"
