from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from raft.configuration import invite, clear_observer, members, remove
from raft.messages import Configuration
from raft.quorum import majority

VOTERS_MAX = 5
"""Replicas added beyond this limit stay learners, because more voters make every write wait for more disks."""
MEMBERS_MAX = 15
QUORUM_AT_RISK = "quorum-at-risk"


class AddMember(Struct, frozen=True):
    """Add `replica` at `address`, with whichever store it joins with. If `observer` is set, it stays a learner."""

    replica: str
    address: str
    observer: bool = False


class RemoveMember(Struct, frozen=True):
    """Remove `replica` and retire its store permanently."""

    replica: str


class PromoteMember(Struct, frozen=True):
    """Allow the observer `replica` to become a voter once it has caught up."""

    replica: str


Change = AddMember | RemoveMember | PromoteMember


class Rejection(Struct, frozen=True):
    """The reason a membership change is rejected, as an error code and a message."""

    code: str
    message: str


def is_satisfied(configuration: Configuration, change: Change) -> bool:
    """Return whether the configuration already reflects the change."""
    match change:
        case AddMember():
            return configuration.addresses.get(change.replica) == change.address
        case RemoveMember():
            return not _is_known(configuration, change.replica)
    return _is_known(configuration, change.replica) and change.replica not in configuration.observers


def begin_change(configuration: Configuration, change: Change) -> Configuration:
    """Return the first configuration to append for the change."""
    match change:
        case AddMember():
            full = _count_future_voters(configuration, excluding=change.replica) >= VOTERS_MAX
            return invite(configuration, change.replica, change.address, observer=change.observer or full)
        case RemoveMember():
            return remove(configuration, change.replica)
    return clear_observer(configuration, change.replica)


def check_change(configuration: Configuration, change: Change, is_active: Callable[[str], bool]) -> Rejection | None:
    """Return the reason to reject a change, or None if it may start.

    A change must not need a majority that is unreachable now: that would leave the cluster stuck halfway (dissertation
    §4.2.3).

    Args:
        configuration: Committed, not joint, and not yet reflecting the change.
        change: The requested change.
        is_active: Whether a replica was heard from within the election timeout. True for the leader itself.
    """
    replica = change.replica
    if isinstance(change, AddMember):
        if replica in members(configuration) and is_active(replica):
            return Rejection("member-exists", f"{replica} is already a member and is running")
        known = {**members(configuration), **configuration.addresses}
        if replica not in known and len(known) >= MEMBERS_MAX:
            return Rejection("too-many-members", f"the cluster has {len(known)} members already")
        return None
    if not _is_known(configuration, replica):
        return no_such_member(change)
    if isinstance(change, PromoteMember):
        if (votes := _count_future_voters(configuration, excluding=replica)) >= VOTERS_MAX:
            return Rejection("too-many-voters", f"the cluster has {votes} voters already")
        return None
    return _check_removal(configuration, replica, is_active)


def no_such_member(change: Change) -> Rejection:
    """Return the rejection for a change that names an unknown replica."""
    return Rejection("no-such-member", f"the cluster has no member {change.replica}")


def _check_removal(configuration: Configuration, replica: str, is_active: Callable[[str], bool]) -> Rejection | None:
    remaining = [voter for voter in sorted(configuration.voters) if voter != replica]
    if replica not in configuration.voters:
        return None
    if not remaining:
        return Rejection("last-voter", f"{replica} is the only voter")
    silent = [voter for voter in remaining if not is_active(voter)]
    if len(remaining) - len(silent) < majority(len(remaining)):
        names = f"{', '.join(silent)} {'does' if len(silent) == 1 else 'do'} not answer"
        return Rejection(
            QUORUM_AT_RISK, f"without {replica} the voters would be {', '.join(remaining)}, of which {names}"
        )
    return None


def _count_future_voters(configuration: Configuration, *, excluding: str) -> int:
    """Count the other replicas that are voters or will become voters once they have caught up."""
    known = {**members(configuration), **configuration.addresses}
    return sum(replica != excluding and replica not in configuration.observers for replica in known)


def _is_known(configuration: Configuration, replica: str) -> bool:
    return replica in members(configuration) or replica in configuration.addresses
