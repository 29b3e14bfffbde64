"""Bootstrap a new cluster by writing entry 1, and let empty replicas join an existing cluster.

Invariants:
- At most one entry 1 exists for the stores it lists. Only the first initial voter writes it, and only after every other
  initial voter has told its current store that it is empty.
- An empty replica never votes, and accepts entries only once a configuration lists its store. A wiped disk has lost its
  votes (§5.2) and acknowledgements (§5.3), so it returns with a new store id and starts as a learner.
"""

from __future__ import annotations

from raft.configuration import Standing
from raft.effects import Role
from raft.messages import (
    CONFIGURATION,
    UNREADABLE,
    Admission,
    AppendReply,
    Configuration,
    Entry,
    Founding,
    FoundingAnswer,
    FoundingQuestion,
    JoinRequest,
    decode_configuration,
    encode_configuration,
)
from raft.quorum import jointly_won
from raft.state import NEVER_NS, State

FIRST_TERM = 1
FIRST_GENERATION = 1


class Foundings:
    """Send and handle bootstrap and join messages."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._stores: dict[str, str] = {}
        self._formed: dict[str, bool] = {}
        self._holders: dict[str, bool] | None = None
        self._ask_at_ns = state.now_ns

    @property
    def ask_deadline_ns(self) -> int:
        """When to send the next requests. Never, once a configuration lists or has retired this store."""
        state = self._state
        if state.votes:
            return NEVER_NS
        configuration = state.configuration
        if configuration is None:
            return self._ask_at_ns
        if state.standing is not Standing.OUTSIDE or state.config.store_id in configuration.retired:
            return NEVER_NS
        return self._ask_at_ns

    @property
    def joining(self) -> bool:
        """Whether this replica has found an existing cluster and is waiting to be added."""
        state = self._state
        return state.standing is Standing.OUTSIDE or (state.standing is Standing.EMPTY and bool(self._formed))

    def ask(self) -> None:
        """Send a join request to each peer known to be in a cluster, and a bootstrap request to the others."""
        state = self._state
        self._ask_at_ns = state.now_ns + state.config.beat_ns
        store = state.config.store_id
        for peer in dict.fromkeys((*state.peers, *self._formed)):
            joins = state.configuration is not None or peer in self._formed or not state.config.founds
            state.send(peer, JoinRequest(store) if joins else FoundingQuestion(store))
        self._found_if_all_are_empty()

    def on_question(self, sender: str, question: FoundingQuestion | JoinRequest) -> bool:
        """Reply to a peer without a log, and return whether the leader should consider adding it."""
        state = self._state
        store, configuration = question.store_id, state.configuration
        if configuration is None:
            state.send(sender, FoundingAnswer(state.config.store_id, state.config.founds, store))
            return False
        if state.members.get(sender) == store:
            state.send(sender, self._first_entry_for(sender, store) or Admission(store))
            return False
        state.send(sender, FoundingAnswer(state.config.store_id, False, store, state.leader))
        return isinstance(question, JoinRequest)

    def on_answer(self, sender: str, answer: FoundingAnswer) -> None:
        """Record whether a peer is empty. A non-empty peer blocks bootstrap.

        An "empty" response counts only if it is addressed to the current store. One addressed to a previous store may
        have been delayed while the cluster was bootstrapped and this disk was lost.
        """
        state = self._state
        if state.configuration is not None:
            return
        if answer.empty:
            if answer.asker != state.config.store_id:
                return
            self._formed.pop(sender, None)
            self._stores[sender] = answer.store_id
            self._found_if_all_are_empty()
        else:
            self._stores.pop(sender, None)
            self._formed[sender] = True
            if answer.leader not in (None, state.id):
                self._formed[answer.leader] = True

    def on_stranger(self, sender: str) -> None:
        """Record that an unknown sender has a log, so a cluster exists and can be joined through it."""
        self._stores.pop(sender, None)
        self._formed[sender] = True

    def on_admission(self, admission: Admission) -> None:
        """Start accepting entries and snapshots, because a configuration lists this store."""
        if admission.store_id == self._state.config.store_id:
            self._state.invite()

    def on_offer(self, sender: str, offer: Founding) -> None:
        """Accept entry 1 if the log is empty and the entry lists this store. Acknowledge it once it is durable."""
        state = self._state
        if state.configuration is None:
            if not self._is_for_us(sender, offer.entry):
                return
            self._adopt(offer.entry)
        elif state.log.first_index > 1 or state.log.entry(1) != offer.entry:
            return
        state.send(sender, AppendReply(FIRST_TERM, True, 1, 0, 0, 0), after_persist=True)

    def on_holder(self, store: str) -> bool:
        """Record that `store` has entry 1, and return whether the bootstrapping replica should campaign now.

        Once a majority can vote, the first election need not wait for a timeout.
        """
        state = self._state
        if self._holders is None or state.durability.index < 1:
            return False
        self._holders[store] = True
        if not jointly_won(state.halves, self._holders):
            return False
        self._holders = None
        return state.role is Role.FOLLOWER and state.leader is None and state.term == FIRST_TERM

    def _first_entry_for(self, sender: str, store: str) -> Founding | None:
        """Return a message with entry 1, if it is still in the log and lists this store."""
        log = self._state.log
        if log.first_index > 1 or not len(log):
            return None
        entry = log.entry(1)
        return Founding(entry) if decode_configuration(entry.data).voters.get(sender) == store else None

    def _found_if_all_are_empty(self) -> None:
        state = self._state
        peers = state.config.peers
        if state.configuration is not None or not state.config.founds:
            return
        if state.id != peers[0] or len(self._stores) < len(peers) - 1:
            return
        stores = {**self._stores, state.id: state.config.store_id}
        voters = {peer: stores[peer] for peer in peers}
        identity = state.dice.token(16).hex()
        configuration = Configuration(identity, FIRST_GENERATION, voters, lease_ns=state.config.lease_ns)
        entry = Entry(FIRST_TERM, 1, CONFIGURATION, encode_configuration(configuration))
        self._adopt(entry)
        self._holders = {}
        for peer in state.peers:
            state.send(peer, Founding(entry), after_persist=True)

    def _adopt(self, entry: Entry) -> None:
        state = self._state
        state.become(Role.FOLLOWER, None, "entry 1 bootstraps the cluster", term=max(state.term, FIRST_TERM))
        state.append((entry,))

    def _is_for_us(self, sender: str, entry: Entry) -> bool:
        if (entry.term, entry.index, entry.kind) != (FIRST_TERM, 1, CONFIGURATION):
            return False
        try:
            configuration = decode_configuration(entry.data)
        except UNREADABLE:
            return False
        ours = configuration.voters.get(self._state.id)
        return sender in configuration.voters and ours == self._state.config.store_id
