"""Check Raft's safety properties (Figure 3 of the paper) and durability after every step.

The checks see every core, the durable contents of every disk and all client responses. A failed check raises
`Violation` with the name of the invariant.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from raft.core.core import Core
from raft.core.events import Committed, Role
from raft.core.log import EMPTY_BASE
from raft.messages import (
    CONFIGURATION,
    Append,
    AppendReply,
    Base,
    Configuration,
    Entry,
    HardState,
    Message,
    Snapshot,
    SnapshotChunk,
    SnapshotReply,
    VoteReply,
    VoteRequest,
    decode_configuration,
)


class Violation(Exception):
    """An invariant does not hold."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant


class DiskView:
    """The durable contents of a disk: the hard state, and the entries' terms from index `base` on."""

    def __init__(self) -> None:
        self.hard_state = HardState(0, None)
        self.base = 0
        self.terms: list[int] = [0]

    @property
    def last_index(self) -> int:
        return self.base + len(self.terms) - 1

    def written(self, hard_state: HardState | None, entries: Any, base: Base | None = None) -> None:
        if hard_state is not None:
            self.hard_state = hard_state
        if base is not None:
            self.base, self.terms = base.index, [base.term]
        if entries:
            offset = entries[0].index - self.base
            assert 0 < offset <= len(self.terms), "the write leaves a gap on disk"
            del self.terms[offset:]
            self.terms += [entry.term for entry in entries]

    def content(self) -> tuple[HardState, int, list[int]]:
        return self.hard_state, self.base, list(self.terms)

    def copy(self) -> DiskView:
        copy = DiskView()
        copy.hard_state, copy.base, copy.terms = self.content()
        return copy

    def replace(self, other: DiskView) -> None:
        self.hard_state, self.base, self.terms = other.hard_state, other.base, other.terms

    def is_part_of(self, other: DiskView) -> bool:
        """Return whether this view equals `other`, apart from compacted entries."""
        if self.hard_state != other.hard_state or self.base < other.base:
            return False
        return self.terms == other.terms[self.base - other.base :] and self.last_index == other.last_index

    def is_only(self, snapshot: Snapshot, other: DiskView) -> bool:
        """Return whether this view holds only `snapshot`, and `other` lacks the snapshot's last entry."""
        raised = HardState(snapshot.term, None) if other.hard_state.term < snapshot.term else other.hard_state
        return self.content() == (raised, snapshot.index, [snapshot.term]) and not other.has_entry(
            snapshot.index, snapshot.term
        )

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the entry, or a snapshot that covers it, is on this disk."""
        return index < self.base or (index <= self.last_index and self.terms[index - self.base] == term)


class Invariants:
    """Check every step against the history of the whole run."""

    def __init__(self, sometimes: Counter[str]) -> None:
        self.sometimes = sometimes
        self.leaders: dict[int, str] = {}
        self.prefix: dict[tuple[int, int], int] = {}
        self.committed: dict[int, tuple[int, int]] = {}
        self.configuration: Configuration | None = None
        self.commit_max = 0
        self.commit_of: dict[int, int] = {}
        self.acked_max = 0
        self.promises: dict[tuple[str, int], str] = {}
        self.configurations: dict[int, bytes] = {}
        self.states: dict[int, int] = {0: 0}
        self._leader_log_end: dict[str, tuple[int, int, int]] = {}
        self._commit_index: dict[str, int] = {}
        self._applied: dict[str, int] = {}
        self._term: dict[str, int] = {}

    def restarted(self, node: str, store: str, core: Core) -> None:
        """Check that a restarted replica recovered at least the highest term that it sent."""
        if core.term < self._term.get(store, 0):
            raise Violation("term-persistence", f"{node} sent term {self._term[store]}, but recovered term {core.term}")
        self._leader_log_end.pop(node, None)
        self._commit_index[node] = self._applied[node] = core.commit_index

    def nothing_was_founded(self) -> None:
        """Forget entry 1. It reached no disk and was never sent, so a different entry 1 may be written."""
        self.prefix.pop((1, 1), None)

    # -- per effect ----------------------------------------------------------------------------

    def elected(self, node: str, term: int, cores: dict[str, Core]) -> None:
        first = self.leaders.setdefault(term, node)
        if first != node:
            raise Violation("election-safety", f"{first} and {node} both lead term {term}")
        self._check_election_quorum(node, cores[node])
        self._check_leader_completeness(node, cores[node])

    def _check_election_quorum(self, node: str, core: Core) -> None:
        """Check that a majority of the voters' stores voted for the leader, in both halves if joint (§6)."""
        configuration, own = self._latest(core, core.last_index), core.config.store_id
        assert configuration is not None, "a leader has a configuration"
        for voters in (configuration.voters, configuration.outgoing):
            granted = [store for store in voters.values() if self.promises.get((store, core.term)) == node]
            if voters and 2 * len({*granted, own} & {*voters.values()}) <= len(voters):
                raise Violation("elected-by-quorum", f"{node} leads term {core.term} with votes from only {granted}")

    def _check_leader_completeness(self, node: str, core: Core) -> None:
        last = max([index for term, index in self.commit_of.items() if term < core.term], default=0)
        if not last:
            return
        if core.last_index < last or (
            last >= core.log.base_index and core.log.hash_at(last) != self.committed[last][1]
        ):
            raise Violation("leader-completeness", f"{node} leads term {core.term} without committed entry {last}")

    def entered(self, node: str, core: Core, entries: tuple[Entry, ...]) -> None:
        """Check Log Matching by prefix hash for every entry that is appended to a log."""
        for entry in entries:
            key = (entry.term, entry.index)
            prefix = core.log.hash_at(entry.index)
            if self.prefix.setdefault(key, prefix) != prefix:
                raise Violation("log-matching", f"{node}: ({entry.term}, {entry.index}) has two prefixes")

    def commit_rose(
        self, node: str, core: Core, rise: Committed, upto: int, cores: dict[str, Core], disks: dict[str, DiskView]
    ) -> None:
        """Check a new commit index.

        `upto` is the last log index at the time of the decision, which excludes entries that were appended later in the
        same step.
        """
        first, last = rise.first, rise.last
        if first != self._commit_index[node] + 1:
            raise Violation("commit-monotonic", f"{node} committed {first} after {self._commit_index[node]}")
        self._commit_index[node] = last
        for index in range(first, last + 1):
            if core.log.entry(index).kind == CONFIGURATION:
                self.configurations[index] = core.log.entry(index).data
            told = (core.log.term_at(index), core.log.hash_at(index))
            if self.committed.setdefault(index, told) != told:
                raise Violation("state-machine-safety", f"{node} committed a different entry at index {index}")
        if last <= self.commit_max:
            return
        self.commit_max = self.commit_of[core.term] = last
        term = core.log.term_at(last)
        self.configuration = self._latest(core, last) or self.configuration
        if core.role is Role.LEADER and term != core.term:
            raise Violation("commit-own-term", f"{node} counted entry {last} of term {term} in term {core.term}")
        self._check_commit_quorum(node, core, upto, last, disks)
        for peer, other in cores.items():
            if other.role is Role.LEADER and other.term > core.term:
                self._check_leader_completeness(peer, other)

    def refresh_configuration(self, node: str, core: Core) -> None:
        """Check that the active configuration is the latest one in the log, committed or not (§6)."""
        if core.configuration != self._latest(core, core.last_index):
            raise Violation(
                "configuration-of-the-log",
                f"{node} uses {core.configuration}, which is not the latest configuration in its log",
            )

    def _check_commit_quorum(self, node: str, core: Core, upto: int, last: int, disks: dict[str, DiskView]) -> None:
        """Check that a majority of the voters has the entry on disk, in both halves if joint (§6)."""
        configuration, term = self._latest(core, upto), core.log.term_at(last)
        if core.role is not Role.LEADER or configuration is None:
            return  # a follower learns the commit index from the leader, and may have a newer configuration by then
        for voters in (configuration.voters, configuration.outgoing):
            holders = [name for name, store in voters.items() if store in disks and disks[store].has_entry(last, term)]
            if voters and 2 * len(holders) <= len(voters):
                raise Violation(
                    "commit-by-quorum", f"{node} committed {last}@{term}, durable only on {holders} of {list(voters)}"
                )
            if node not in holders:
                self.sometimes["committed before the leader's own disk had it"] += 1
        if configuration.outgoing:
            self.sometimes["committed by a joint configuration"] += 1

    def applied(self, node: str, entries: tuple[Entry, ...]) -> None:
        if entries[0].index != self._applied[node] + 1:
            raise Violation("apply-order", f"{node} applied {entries[0].index} after {self._applied[node]}")
        self._applied[node] = entries[-1].index

    def released(self, node: str, store: str, to: str, message: Message, core: Core, disk: DiskView) -> None:
        """Check that the state that an outgoing message promises is on disk."""
        if not isinstance(message, Append | AppendReply | VoteReply | VoteRequest | SnapshotChunk | SnapshotReply):
            return
        promised_term = message.term
        if isinstance(message, VoteRequest | VoteReply) and message.pre:
            promised_term = 0
        if promised_term > disk.hard_state.term:
            raise Violation("term-persistence", f"{node} sent term {promised_term}, but its disk has {disk.hard_state}")
        self._term[store] = max(self._term.get(store, 0), promised_term)
        if isinstance(message, AppendReply) and message.accepted:
            known = message.term == core.term and core.log.base_index <= message.match_index <= core.last_index
            term = core.log.term_at(message.match_index) if known else None
            # If the disk has a later term, a new leader may have overwritten the entry in the same merged write.
            missing = message.term >= disk.hard_state.term and message.match_index > disk.last_index
            if missing or (known and not disk.has_entry(message.match_index, term or 0)):
                raise Violation(
                    "acknowledged-durably", f"{node} acknowledged {message.match_index} before it was on disk"
                )
        if isinstance(message, VoteReply) and message.granted and not message.pre:
            self._check_vote(node, store, message.term, to, disk)
        if isinstance(message, VoteRequest) and not message.pre:
            self._check_vote(node, store, message.term, node, disk)
        if isinstance(message, VoteRequest):
            self._check_voter_eligibility(node, store, core)

    def _check_voter_eligibility(self, node: str, store: str, core: Core) -> None:
        """Check that a candidate is a voter in the latest configuration of its own log."""
        configuration = self._latest(core, core.last_index)
        named = configuration and store in (*configuration.voters.values(), *configuration.outgoing.values())
        if not named:
            raise Violation("voter-eligibility", f"{node} is a candidate with store {store}, which is not a voter")

    def _check_vote(self, node: str, store: str, term: int, candidate: str, disk: DiskView) -> None:
        if self.promises.setdefault((store, term), candidate) != candidate:
            raise Violation("one-vote", f"{node} votes twice in term {term}")
        if disk.hard_state.term == term and disk.hard_state.voted_for != candidate:
            raise Violation("vote-persistence", f"{node} grants a vote that is not on disk: {disk.hard_state}")

    # -- snapshots -----------------------------------------------------------------------------

    def stands_for(self, node: str, core: Core, snapshot: Snapshot) -> None:
        """Check that a snapshot matches the committed log and has the configuration at its index."""
        base = snapshot.header.base
        if self.committed.get(base.index) != (base.term, base.prefix_hash):
            raise Violation("snapshot-prefix", f"{node} uses {base}, not {self.committed.get(base.index)}")
        index = max(configured_at for configured_at in self.configurations if configured_at <= base.index)
        told = (snapshot.header.configuration_index, snapshot.header.configuration)
        if told != (index, self.configurations[index]):
            raise Violation("snapshot-configuration", f"{node} uses a snapshot whose configuration is {told}")
        if core.log.base != EMPTY_BASE and core.log.base_index > base.index:
            raise Violation("snapshot-prefix", f"{node} has neither log nor snapshot of {base.index}")

    def installing(self, node: str, snapshot: Snapshot, disk: DiskView) -> None:
        """Check that installing a snapshot neither discards a committed entry nor lowers the commit index."""
        if snapshot.index <= self._commit_index[node]:
            raise Violation("commit-monotonic", f"{node} goes back from {self._commit_index[node]} to {snapshot.index}")
        for index in range(snapshot.index, disk.last_index + 1):
            if index > disk.base and index in self.committed and disk.has_entry(index, self.committed[index][0]):
                raise Violation(
                    "commit-durability", f"{node} discards committed entry {index} for snapshot {snapshot.index}"
                )
        self._commit_index[node] = self._applied[node] = snapshot.index

    def state_is(self, node: str, index: int, digest: int) -> None:
        """Check that every replica has the same state at an index, whether applied or restored."""
        if self.states.setdefault(index, digest) != digest:
            raise Violation("state-machine-safety", f"{node} has a different state at index {index}")

    def _latest(self, core: Core, upto: int) -> Configuration | None:
        """Return the last configuration up to index `upto`, from the log or from the compacted committed entries."""
        log = core.log
        for index in range(upto, log.base_index, -1):
            entry = log.entry(index)
            if entry.kind == CONFIGURATION:
                return decode_configuration(entry.data)
        before = [index for index in self.configurations if index <= log.base_index]
        return decode_configuration(self.configurations[max(before)]) if before else None

    # -- per step ------------------------------------------------------------------------------

    def stepped(self, node: str, core: Core) -> None:
        """Check Leader Append-Only, and that the commit index matches the `Committed` effects."""
        if core.commit_index != self._commit_index[node]:
            raise Violation("commit-monotonic", f"{node}: {core.commit_index} after {self._commit_index[node]}")
        if core.leader is not None and self.leaders.get(core.term, core.leader) != core.leader:
            raise Violation("election-safety", f"{node} follows {core.leader} in the term of {self.leaders[core.term]}")
        if core.role is not Role.LEADER:
            self._leader_log_end.pop(node, None)
            return
        term, last, prefix = self._leader_log_end.get(node, (core.term, 0, 0))
        if last and term == core.term and (core.last_index < last or core.log.hash_at(last) != prefix):
            raise Violation("leader-append-only", f"{node} changed its log up to {last} in term {term}")
        self._leader_log_end[node] = (core.term, core.last_index, core.log.hash_at(core.last_index))

    # -- clients -------------------------------------------------------------------------------

    def acknowledged(self, index: int) -> None:
        self.acked_max = max(self.acked_max, index)

    def read(self, node: str, index: int, acked_before: int) -> None:
        if index < acked_before:
            raise Violation("read-linearizable", f"{node} read at {index}, {acked_before} was acknowledged before")

    def survived(self, node: str, core: Core, acked: dict[int, bytes]) -> None:
        """Check at the end of a run that this log has every acknowledged entry."""
        for index, data in acked.items():
            if index <= core.log.base_index:
                continue  # compacted; `state_is` compares the state instead
            if index > core.last_index or core.log.entry(index).data != data:
                raise Violation("acknowledged-never-lost", f"{node} lost acknowledged entry {index}")
