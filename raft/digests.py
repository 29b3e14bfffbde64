"""Detect replicas whose state machine has diverged, and replace their state.

Every replica computes a digest of its state at the same indexes and sends it to the others. A store's digest at an
index never changes, so each replica can decide for itself without contradicting the others:

- A majority of voters matches our digest: all is well.
- A majority agrees on another digest: we have diverged. A leader transfers leadership, then the replica refetches its
  state.
- Voters differ and there is no majority: the leader rejects proposals.

Digests computed with different algorithms are not compared (see `messages.Digest`).
"""

from __future__ import annotations

from raft.effects import Diverged, Split, TakeDigest
from raft.events import Digested
from raft.messages import DigestReport
from raft.quorum import jointly_won
from raft.state import NEVER_NS, State
from raft.transfer import Transfer

KEPT = 8
"""Number of most recent digests kept per store."""
_ASK_TIMEOUTS = 8
"""Election timeouts to wait before requesting a missing digest again."""


class Digests:
    """Exchange state digests with the other replicas and compare them.

    Attributes:
        retry_deadline_ns: When to request missing digests again; `NEVER_NS` if none are missing.
    """

    def __init__(self, state: State, transfer: Transfer) -> None:
        self._state = state
        self._transfer = transfer
        self._told: dict[str, dict[int, str]] = {}
        self._judged = 0
        self._split = False
        self._holders: tuple[str, ...] = ()
        self.ask_deadline_ns = NEVER_NS

    @property
    def newest(self) -> tuple[int, str]:
        """Index and value of the latest local state digest, or (0, "") if there is none."""
        own = self._told.get(self._state.config.store_id)
        return max(own.items()) if own else (0, "")

    @property
    def split(self) -> bool:
        """Whether the known voter digests differ with no majority."""
        return self._split

    def restored(self) -> None:
        """Forget the local digests, because the state was restored from a snapshot."""
        self._told.pop(self._state.config.store_id, None)
        self._holders = ()

    # -- exchanging digests --

    def on_digested(self, event: Digested) -> None:
        """Send a new local digest to all peers and request theirs."""
        state = self._state
        if state.diverged:
            return  # the digest is of a discarded state
        self._note(state.config.store_id, event.index, event.digest)
        self._tell(list(state.peers), event.index, event.digest)
        self._judge(event.index)

    def on_report(self, sender: str, store: str, report: DigestReport) -> None:
        """Record and compare a peer's digest, and reply with ours if requested."""
        state = self._state
        if state.members.get(sender) != store:
            return
        self._note(store, report.index, report.digest)
        mine = self._told.get(state.config.store_id, {}).get(report.index)
        if report.asks and mine is not None:
            state.send(sender, DigestReport(report.index, mine, asks=False))
        elif report.asks and state.applied_index == report.index and not state.diverged:
            state.effects.append(TakeDigest(report.index))  # a snapshot restore skipped this digest
        self._judge(report.index)

    def ask_again(self) -> None:
        """Resend the latest digest to peers whose digest is missing.

        While there is no majority, also compare at the current applied index. Writes are halted, so every replica
        reaches it, including those that skipped the earlier index by restarting or installing a snapshot.
        """
        state, (index, digest) = self._state, self.newest
        self.ask_deadline_ns = NEVER_NS
        missing = [peer for peer in state.peers if index not in self._told.get(state.members[peer], {})]
        if index and missing:
            self._tell(missing, index, digest)
        if self._split:
            self._judge(self._judged)  # the voters may have changed
        if self._split and index < state.applied_index and not state.diverged:
            state.effects.append(TakeDigest(state.applied_index))

    def _tell(self, peers: list[str], index: int, digest: str) -> None:
        state = self._state
        for peer in peers:
            state.send(peer, DigestReport(index, digest, asks=True))
        if peers:
            self.ask_deadline_ns = state.now_ns + _ASK_TIMEOUTS * state.config.election_timeout_ns

    def _note(self, store: str, index: int, digest: str) -> None:
        known = self._told.setdefault(store, {})
        known[index] = digest
        while len(known) > KEPT:
            del known[min(known)]
        if len(self._told) > 2 * len(self._state.members):
            members = [self._state.config.store_id, *self._state.members.values()]
            self._told = {each: told for each, told in self._told.items() if each in members}

    # -- comparing digests --

    def _judge(self, index: int) -> None:
        """Compare the known digests at `index`."""
        state = self._state
        voters = {store: self._name(store) for half in state.halves for store in half}
        told = {store: self._told.get(store, {}).get(index, "") for store in sorted(voters)}
        agreed = next((one for one in sorted(dict.fromkeys(told.values())) if one and self._wins(one, told)), "")
        mine = self._told.get(state.config.store_id, {}).get(index, "")
        if agreed and comparable(mine, agreed) and mine != agreed and not state.diverged:
            self._holders = tuple(name for store, name in voters.items() if told[store] == agreed)
            state.diverged = True
            state.effects.append(Diverged(index, mine, agreed, self._holders))
        split = not agreed and _differ(list(told.values()))
        news = index > self._judged and (split or agreed)  # a single digest proves nothing
        if news or index == self._judged:
            self._note_split(index, split, {voters[store]: one for store, one in told.items() if one})

    def _wins(self, digest: str, told: dict[str, str]) -> bool:
        return jointly_won(self._state.halves, {store: one == digest for store, one in told.items()})

    def _name(self, store: str) -> str:
        return next((name for name, each in self._state.members.items() if each == store), store[:8])

    def _note_split(self, index: int, split: bool, digests: dict[str, str]) -> None:
        self._judged = index
        if split:
            self.ask_deadline_ns = self._state.now_ns + _ASK_TIMEOUTS * self._state.config.election_timeout_ns
            self._state.effects.append(Split(index, tuple(sorted(digests.items()))))
        elif self._split:
            self._state.effects.append(Split(index, ()))
        self._split = split

    # -- reacting --

    @property
    def refuses(self) -> str:
        """The error code with which a leader rejects proposals, or "" if it accepts them."""
        if self._state.diverged:
            return "handing-over"
        return "state-diverged" if self._split else ""

    def advance(self) -> None:
        """If this leader has diverged, transfer leadership to a voter with the majority digest."""
        state = self._state
        if state.diverged and state.leads:
            self._transfer.prefer(self._holders or None)


def comparable(one: str, other: str) -> bool:
    """Return whether two digests use the same algorithm. "" means no digest."""
    return bool(one) and bool(other) and one.partition(":")[0] == other.partition(":")[0]


def _differ(digests: list[str]) -> bool:
    """Return whether any two comparable digests differ."""
    ways: dict[str, str] = {}
    return any(one and ways.setdefault(one.partition(":")[0], one) != one for one in digests)
