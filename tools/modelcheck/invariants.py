"""The Raft safety properties that are checked in every cluster state (Figure 3 of the paper)."""

from __future__ import annotations

from itertools import permutations

from msgspec import Struct

from raft.core.events import Role
from raft.core.quorum import majority
from tools.modelcheck.member import InvariantViolation, Member, durable_hashes


class View(Struct, frozen=True):
    """The part of a member's state that the invariants inspect.

    Attributes:
        elected_terms: All terms in which it was elected.
        leader_term: The term it leads now, or 0.
        log: (term, prefix hash) of each in-memory entry, from index 1.
        disk: Prefix hash of each durable entry, from index 1.
        committed: Prefix hashes of all entries it ever considered committed.
        leader_commits: The last (term, index, prefix hash) that it committed in each term it led.
    """

    elected_terms: tuple[int, ...]
    leader_term: int
    log: tuple[tuple[int, int], ...]
    disk: tuple[int, ...]
    committed: tuple[int, ...]
    leader_commits: tuple[tuple[int, int, int], ...]


def view_of(member: Member) -> View:
    """Return the `View` of a member."""
    core, history = member.core, member.history
    log = tuple([(core.log.term_at(index), core.log.hash_at(index)) for index in range(1, core.last_index + 1)])
    leader_term = core.term if core.role is Role.LEADER else 0
    return View(
        history.elected_terms, leader_term, log, durable_hashes(member), history.committed, history.leader_commits
    )


def check(views: tuple[View, ...]) -> None:
    """Raise InvariantViolation for the first invariant that does not hold."""
    for one, other in permutations(views, 2):
        election_safety(one, other)
        log_matching(one, other)
        state_machine_safety(one, other)
    for leader in views:
        for committer in views:
            leader_completeness(leader, committer)
    commit_kept(views)


def election_safety(one: View, other: View) -> None:
    """§5.2: at most one leader a term, over the whole history."""
    if both := [term for term in one.elected_terms if term in other.elected_terms]:
        raise InvariantViolation("election-safety", f"two members were elected in term {both[0]}")


def log_matching(one: View, other: View) -> None:
    """§5.3: the same term at the same index means the same log up to there."""
    for index, (mine, theirs) in enumerate(zip(one.log, other.log, strict=False), 1):
        if mine[0] == theirs[0] and mine[1] != theirs[1]:
            raise InvariantViolation("log-matching", f"({mine[0]}, {index}) has two prefixes")


def state_machine_safety(one: View, other: View) -> None:
    """§5.4.3: no two members ever commit different entries at the same index."""
    length = min(len(one.committed), len(other.committed))
    if one.committed[:length] != other.committed[:length]:
        raise InvariantViolation("state-machine-safety", "two members committed different entries at one index")


def leader_completeness(leader: View, committer: View) -> None:
    """§5.4: a leader has every entry that was committed in an earlier term."""
    for term, index, prefix in committer.leader_commits:
        if term < leader.leader_term and (len(leader.log) < index or leader.log[index - 1][1] != prefix):
            raise InvariantViolation(
                "leader-completeness", f"the leader of term {leader.leader_term} lacks {index} of term {term}"
            )


def commit_kept(views: tuple[View, ...]) -> None:
    """§5.4.2: a committed entry stays on the disks of a majority forever."""
    for view in views:
        for term, index, prefix in view.leader_commits:
            holders = sum([len(holder.disk) >= index and holder.disk[index - 1] == prefix for holder in views])
            if holders < majority(len(views)):
                raise InvariantViolation(
                    "commit-kept", f"entry {index}, committed in term {term}, is on {holders} disks"
                )
