"""Mutations of Raft: elections, leader leases, replication, snapshots and storage."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from msgspec.structs import replace

from raft.election import Elections
from raft.leases import Leases
from raft.messages import Base, Entry, HardState, TimeoutNow, VoteReply, VoteRequest
from raft.protocols import Dice
from raft.replication import Replication
from raft.store.identity import Identity, new_identity
from raft.store.log_store import LogStore
from raft.transfer import Transfer

_answer_vote = Elections.answer_vote
_lead = Elections.lead
_take_office = Leases.take_office
_lasts = Leases.lasts
_append_frame = LogStore._append_frame
_new_identity = new_identity


def answer_vote(self: Elections, sender: str, request: VoteRequest) -> None:
    """`double-vote`: grant a second vote in the same term."""
    state = self._state
    second = request.term == state.term and state.voted_for not in (None, sender)
    if second and self._is_up_to_date(request.last_term, request.last_index):
        state.send(sender, VoteReply(state.term, granted=True, pre=False))
        return
    _answer_vote(self, sender, request)


def is_at_least_as_long(self: Elections, last_term: int, last_index: int) -> bool:
    """`vote-by-log-length`: compare logs by length only, ignoring the last term."""
    return last_index >= self._state.log.last_index


def append_frame(self: LogStore, hard_state: HardState, entries: Sequence[Entry], base: Base | None) -> int:
    """`vote-not-persisted`: write the term but not the vote."""
    return _append_frame(self, HardState(hard_state.term, None), entries, base)


def sticks_to_the_end(self: Elections, request: VoteRequest) -> bool:
    """`sticky-during-transfer`: apply leader stickiness even to the target of a leadership transfer."""
    return self._state.leads or self._state.hears_leader()


def timeout(self: Elections, why: str = "no leader was heard within the election timeout") -> None:
    """`no-pre-vote`: raise the term and campaign without a pre-vote."""
    state = self._state
    state.arm_election()
    if state.votes and not state.disk_stalls():
        self._campaign(why, transfer=False)


def lead_from_the_known(self: Elections) -> None:
    """`truncate-committed`: a new leader drops the entries that it does not know to be committed."""
    state = self._state
    known = max(state.commit_index, state.configurations.index, state.log.base_index)
    if state.log.last_index > known:
        state.truncate(known + 1)
    _lead(self)


def tell_who_lacks_most(self: Transfer) -> None:
    """`transfer-to-lagging-member`: transfer leadership to the follower that is furthest behind."""
    state = self._state
    self._told = min(state.progress, key=lambda peer: (state.progress[peer].match, peer))
    state.send(self._told, TimeoutNow(state.term))


def check_office(self: Replication) -> None:
    """`no-check-quorum`: a leader without a quorum does not step down."""
    self._office_deadline_ns = self._quorum_deadline_ns()
    if self._state.now_ns >= self._office_deadline_ns:
        self._office_deadline_ns = self._state.now_ns + self._state.config.election_timeout_ns


def lasts_after_handing_over(self: Leases) -> bool:
    """`lease-read-after-transfer`: a leader keeps serving lease reads after releasing its lease in a transfer."""
    state = self._state
    released, state.released_term = state.released_term, -1
    try:
        return _lasts(self)
    finally:
        state.released_term = released


def take_office_at_once(self: Leases) -> None:
    """`stale-lease-read`: a new leader commits while the previous leader's lease may still be valid."""
    _take_office(self)
    self._state.commits_from_ns = 0


def identity_of_the_node(*, node: str, cluster: str, inode: str, dice: Dice, replaces: str = "") -> Identity:
    """`wiped-replica-votes`: a wiped disk gets its old store id back, so it still counts as a voter."""
    fresh = _new_identity(node=node, cluster=cluster, inode=inode, dice=dice, replaces=replaces)
    return _sealed(fresh, blake2b(node.encode(), digest_size=16).hexdigest())


def _sealed(identity: Identity, store: str) -> Identity:
    changed = replace(identity, store=store)
    return replace(changed, crc32c=changed.seal())
