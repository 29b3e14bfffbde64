"""Bootstrap a new cluster by writing entry 1, and let empty replicas join an existing cluster.

Invariants:
- At most one entry 1 exists for the stores it lists. Only the first initial member writes it, and only after every
  other one has told its current store that it is empty.
- An empty replica never votes, and accepts entries only once a configuration lists its store. A wiped disk has lost its
  votes (§5.2) and acknowledgements (§5.3), so it returns with a new store id and starts as a learner.
"""

from __future__ import annotations

from cluster.serialization.decoding import DECODE_ERRORS
from raft.core.confchange import MemberRole, members
from raft.core.events import Role
from raft.core.quorum import jointly_won
from raft.core.state import NEVER_NS, State
from raft.messages import (
    CONFIGURATION,
    Admission,
    AppendReply,
    BootstrapEntry,
    BootstrapRequest,
    BootstrapResponse,
    Configuration,
    Entry,
    JoinRequest,
    decode_configuration,
    encode_configuration,
)

FIRST_TERM = 1
FIRST_GENERATION = 1


class Bootstrap:
    """Send and handle bootstrap and join messages."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._empty_stores: dict[str, str] = {}
        self._bootstrapped_peers: dict[str, bool] = {}
        self._acked_stores: dict[str, bool] | None = None
        self._retry_at_ns = state.now_ns

    @property
    def retry_deadline_ns(self) -> int:
        """When to send the next requests. Never, once a configuration lists or has retired this store."""
        state = self._state
        if state.is_voter:
            return NEVER_NS
        configuration = state.configuration
        if configuration is None:
            return self._retry_at_ns
        if state.member_role is not MemberRole.OUTSIDE or state.config.store_id in configuration.retired:
            return NEVER_NS
        return self._retry_at_ns

    @property
    def joining(self) -> bool:
        """Whether this replica has found an existing cluster and is waiting to be added."""
        state = self._state
        return state.member_role is MemberRole.OUTSIDE or (
            state.member_role is MemberRole.EMPTY and bool(self._bootstrapped_peers)
        )

    def send_requests(self) -> None:
        """Send a join request to each peer known to be in a cluster, and a bootstrap request to the others."""
        state = self._state
        self._retry_at_ns = state.now_ns + state.config.heartbeat_interval_ns
        store = state.config.store_id
        for peer in dict.fromkeys((*state.peers, *self._bootstrapped_peers)):
            joins = (
                state.configuration is not None or peer in self._bootstrapped_peers or not state.config.may_bootstrap
            )
            state.send(peer, JoinRequest(store) if joins else BootstrapRequest(store))
        self._bootstrap_if_all_empty()

    def on_request(self, sender: str, request: BootstrapRequest | JoinRequest) -> bool:
        """Reply to a peer without a log, and return whether the leader should consider adding it."""
        state = self._state
        store, configuration = request.store_id, state.configuration
        if configuration is None:
            state.send(sender, BootstrapResponse(state.config.store_id, state.config.may_bootstrap, store))
            return False
        if state.members.get(sender) == store:
            state.send(sender, self._first_entry_for(sender, store) or Admission(store))
            return False
        state.send(sender, BootstrapResponse(state.config.store_id, False, store, state.leader))
        return isinstance(request, JoinRequest)

    def on_response(self, sender: str, response: BootstrapResponse) -> None:
        """Record whether a peer is empty. A non-empty peer blocks bootstrap.

        An "empty" response counts only if it is addressed to the current store. One addressed to a previous store may
        have been delayed while the cluster was bootstrapped and this disk was lost.
        """
        state = self._state
        if state.configuration is not None:
            return
        if response.empty:
            if response.requester != state.config.store_id:
                return
            self._bootstrapped_peers.pop(sender, None)
            self._empty_stores[sender] = response.store_id
            self._bootstrap_if_all_empty()
        else:
            self._empty_stores.pop(sender, None)
            self._bootstrapped_peers[sender] = True
            if response.leader not in (None, state.id):
                self._bootstrapped_peers[response.leader] = True

    def on_unknown_sender(self, sender: str) -> None:
        """Record that an unknown sender has a log, so a cluster exists and can be joined through it."""
        self._empty_stores.pop(sender, None)
        self._bootstrapped_peers[sender] = True

    def on_admission(self, admission: Admission) -> None:
        """Start accepting entries and snapshots, because a configuration lists this store."""
        if admission.store_id == self._state.config.store_id:
            self._state.invite()

    def on_first_entry(self, sender: str, message: BootstrapEntry) -> None:
        """Accept entry 1 if the log is empty and the entry lists this store. Acknowledge it once it is durable."""
        state = self._state
        if state.configuration is None:
            if not self._is_for_us(sender, message.entry):
                return
            self._adopt(message.entry)
        elif state.log.first_index > 1 or state.log.entry(1) != message.entry:
            return
        state.send(sender, AppendReply(FIRST_TERM, True, 1, 0, 0, 0), after_persist=True)

    def on_first_entry_ack(self, store: str) -> bool:
        """Record that `store` has entry 1, and return whether the bootstrapping replica should campaign now.

        Once a majority can vote, the first election need not wait for a timeout.
        """
        state = self._state
        if self._acked_stores is None or state.unstable.index < 1:
            return False
        self._acked_stores[store] = True
        if not jointly_won(state.halves, self._acked_stores):
            return False
        self._acked_stores = None
        return state.role is Role.FOLLOWER and state.leader is None and state.term == FIRST_TERM

    def _first_entry_for(self, sender: str, store: str) -> BootstrapEntry | None:
        """Return a message with entry 1, if it is still in the log and lists this store."""
        log = self._state.log
        if log.first_index > 1 or not len(log):
            return None
        entry = log.entry(1)
        return BootstrapEntry(entry) if members(decode_configuration(entry.data)).get(sender) == store else None

    def _bootstrap_if_all_empty(self) -> None:
        state = self._state
        peers = state.config.peers
        if state.configuration is not None or not state.config.may_bootstrap:
            return
        if state.id != peers[0] or len(self._empty_stores) < len(peers) - 1:
            return
        stores = {**self._empty_stores, state.id: state.config.store_id}
        learners = {peer: stores[peer] for peer in peers if peer in state.config.observers}
        voters = {peer: stores[peer] for peer in peers if peer not in learners}
        identity = state.rng.token(16).hex()
        configuration = Configuration(
            identity, FIRST_GENERATION, voters, learners, observers=tuple(learners), lease_ns=state.config.lease_ns
        )
        entry = Entry(FIRST_TERM, 1, CONFIGURATION, encode_configuration(configuration))
        self._adopt(entry)
        self._acked_stores = {}
        for peer in state.peers:
            state.send(peer, BootstrapEntry(entry), after_persist=True)

    def _adopt(self, entry: Entry) -> None:
        state = self._state
        state.become(Role.FOLLOWER, None, "entry 1 bootstraps the cluster", term=max(state.term, FIRST_TERM))
        state.append((entry,))

    def _is_for_us(self, sender: str, entry: Entry) -> bool:
        if (entry.term, entry.index, entry.kind) != (FIRST_TERM, 1, CONFIGURATION):
            return False
        try:
            configuration = decode_configuration(entry.data)
        except DECODE_ERRORS:
            return False
        stores = members(configuration)
        return sender in stores and stores.get(self._state.id) == self._state.config.store_id
