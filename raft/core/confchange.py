"""Cluster configurations: validate membership changes, compute the next configuration and track the history.

See §6 and dissertation §4. The leader decides when to apply these changes in `raft.core.membership`.

Invariants:
- A replica uses the latest configuration in its log, committed or not. If that entry is truncated, the previous
  configuration applies again.
- Changing several voters goes through a joint configuration, which needs a majority of both the old and the new voters.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from raft.core.quorum import Halves, majority
from raft.messages import CONFIGURATION, RETIRED_MAX, Configuration, Entry, decode_configuration

VOTERS_MAX = 5
"""Replicas added beyond this limit stay learners, because more voters make every write wait for more disks."""
MEMBERS_MAX = 15
QUORUM_AT_RISK = "quorum-at-risk"


class MemberRole(StrEnum):
    """The role that a configuration gives to a store."""

    EMPTY = "empty"
    """There is no configuration yet."""
    OUTSIDE = "outside"
    """The configuration does not list this store, so its votes and acknowledgements are ignored."""
    LEARNER = "learner"
    VOTER = "voter"


class InvalidChange(ValueError):
    """The current configuration does not allow this change."""


def member_role(configuration: Configuration | None, replica: str, store: str) -> MemberRole:
    """Return the role that `configuration` gives to `store` under the replica id `replica`."""
    if configuration is None:
        return MemberRole.EMPTY
    if store in (configuration.voters.get(replica), configuration.outgoing.get(replica)):
        return MemberRole.VOTER
    return MemberRole.LEARNER if configuration.learners.get(replica) == store else MemberRole.OUTSIDE


def halves(configuration: Configuration) -> Halves:
    """Return the sets of voter store ids that must each reach a majority: one set, or two while joint."""
    incoming = tuple(configuration.voters[replica] for replica in sorted(configuration.voters))
    outgoing = tuple(configuration.outgoing[replica] for replica in sorted(configuration.outgoing))
    return (incoming, outgoing) if outgoing else (incoming,)


def members(configuration: Configuration) -> dict[str, str]:
    """Map each replica id to its store id, sorted. While a store is being replaced, the new store is returned."""
    found = {**configuration.outgoing, **configuration.learners, **configuration.voters}
    return {replica: found[replica] for replica in sorted(found)}


def observers(configuration: Configuration) -> list[str]:
    """Return the sorted replicas that have joined, count in no majority and are not waiting to be promoted."""
    return [
        replica
        for replica in sorted(configuration.learners)
        if replica in configuration.observers and replica not in configuration.outgoing
    ]


def banned_stores(configuration: Configuration) -> tuple[str, ...]:
    """Return the retired stores whose connections must be rejected.

    A removed store is not included until the joint configuration ends, because it still votes.
    """
    active = members(configuration).values()
    return tuple([store for store in configuration.retired if store not in active])


# -- changes -------------------------------------------------------------------------------------


def enter_joint(
    configuration: Configuration, voters: dict[str, str], learners: dict[str, str], *, autoleave: bool = True
) -> Configuration:
    """Return the joint configuration that leads to these voters and learners (§6). Omitted stores are retired.

    A current voter listed in `learners` is demoted: it votes as an outgoing voter until the joint configuration ends.
    Without `autoleave`, the joint configuration ends only on request. Raises InvalidChange.
    """
    if configuration.outgoing:
        raise InvalidChange("the configuration is already joint")
    if not configuration.voters:
        raise InvalidChange("cannot change a configuration that has no voters")
    return replace(_changed(configuration, voters, learners), outgoing=configuration.voters, autoleave=autoleave)


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the configuration without its outgoing voters. Raises InvalidChange."""
    if not configuration.outgoing:
        raise InvalidChange("the configuration is not joint")
    return replace(configuration, outgoing={}, autoleave=True)


def simple_change(configuration: Configuration, voters: dict[str, str], learners: dict[str, str]) -> Configuration:
    """Switch to these voters and learners without a joint configuration (dissertation §4.1).

    At most one voter may differ, so that every old majority overlaps every new one. Raises InvalidChange.
    """
    if configuration.outgoing:
        raise InvalidChange("the joint configuration must end before the next change")
    changed = _changed(configuration, voters, learners)
    before, after = configuration.voters.values(), voters.values()
    if sum([store not in after for store in before]) + sum([store not in before for store in after]) > 1:
        raise InvalidChange("changing several voters needs a joint configuration")
    return changed


def _changed(configuration: Configuration, voters: dict[str, str], learners: dict[str, str]) -> Configuration:
    if not voters:
        raise InvalidChange("a configuration needs at least one voter")
    if both := [replica for replica in sorted(learners) if replica in voters]:
        raise InvalidChange(f"{', '.join(both)}: cannot be both voter and learner")
    retired = _retired(configuration, voters, learners)
    return replace(configuration, voters=voters, learners=learners, retired=retired)


def replace_store(configuration: Configuration, replica: str, store: str) -> Configuration:
    """Start replacing the store of `replica`: `store` becomes a learner and the old store is retired.

    A joint configuration is needed only if the replica was a voter.
    """
    voters = {name: voter for name, voter in configuration.voters.items() if name != replica}
    learners = {**configuration.learners, replica: store}
    if replica in configuration.voters:
        return enter_joint(configuration, voters, learners)
    return simple_change(configuration, voters, learners)


def promote(configuration: Configuration, replica: str) -> Configuration:
    """Start promoting the learner `replica` to voter."""
    learners = {name: store for name, store in configuration.learners.items() if name != replica}
    return enter_joint(configuration, {**configuration.voters, replica: configuration.learners[replica]}, learners)


def invite(configuration: Configuration, replica: str, address: str, *, observer: bool) -> Configuration:
    """Record the address of `replica`. If it has no store yet, the store it joins with will be accepted."""
    observers = [observer for observer in configuration.observers if observer != replica]
    if observer:
        observers.append(replica)
    return replace(
        configuration,
        addresses={**configuration.addresses, replica: address},
        observers=tuple(sorted(observers)),
    )


def clear_observer(configuration: Configuration, replica: str) -> Configuration:
    """Remove `replica` from the observers, so that it can be promoted."""
    return replace(
        configuration, observers=tuple(observer for observer in configuration.observers if observer != replica)
    )


def remove(configuration: Configuration, replica: str) -> Configuration:
    """Start removing `replica` and retire its store. Raises InvalidChange."""
    known = replace(
        clear_observer(configuration, replica),
        addresses={name: address for name, address in configuration.addresses.items() if name != replica},
    )
    voters = {name: store for name, store in configuration.voters.items() if name != replica}
    learners = {name: store for name, store in configuration.learners.items() if name != replica}
    if replica in configuration.voters:
        return enter_joint(known, voters, learners)
    return simple_change(known, voters, learners)


def _retired(before: Configuration, voters: dict[str, str], learners: dict[str, str]) -> tuple[str, ...]:
    """Return the stores retired so far, plus the stores that the next configuration drops."""
    kept = [*voters.values(), *learners.values()]
    dropped = [store for store in members(before).values() if store not in kept]
    return (*before.retired, *dropped)[-RETIRED_MAX:]


# -- history -------------------------------------------------------------------------------------


class ConfigurationHistory:
    """The configurations in a log, oldest first, each with the index of its entry.

    Attributes:
        current: The latest configuration, which is in effect. None before entry 1.
        index: The index of its entry. 0 before entry 1.
    """

    def __init__(self) -> None:
        self._history: list[tuple[int, Configuration]] = []
        self.index = 0
        self.current: Configuration | None = None

    def at(self, index: int) -> tuple[int, Configuration] | None:
        """Return (entry index, configuration) in effect for a log that ends at `index`."""
        return next((item for item in reversed(self._history) if item[0] <= index), None)

    def lease_ns(self, commit_index: int, *, longest: bool) -> int:
        """Return the longest or shortest lease duration among the committed and all uncommitted configurations.

        While a change of the duration is uncommitted, an earlier or later leader may use either value.
        """
        leases = [configuration.lease_ns for index, configuration in self._history if index > commit_index]
        committed = self.at(commit_index)
        leases += [committed[1].lease_ns] if committed else []
        return (max if longest else min)(leases, default=0)

    def appended(self, entries: Sequence[Entry]) -> bool:
        """Record appended entries and return whether the configuration changed. Raises msgspec.MsgspecError."""
        found = [(entry.index, decode_configuration(entry.data)) for entry in entries if entry.kind == CONFIGURATION]
        if found:
            self._set_history([*self._history, *found])
        return bool(found)

    def truncated(self, from_index: int) -> bool:
        """Drop configurations from `from_index` on and return whether any were dropped."""
        kept = [item for item in self._history if item[0] < from_index]
        lost = len(kept) < len(self._history)
        self._set_history(kept)
        return lost

    def rebase(self, index: int, configuration: Configuration) -> None:
        """Replace the history up to `index` with a snapshot's `configuration`, which came from entry `index`."""
        self._set_history([(index, configuration), *[item for item in self._history if item[0] > index]])

    def _set_history(self, history: list[tuple[int, Configuration]]) -> None:
        self._history = history
        self.index, self.current = history[-1] if history else (0, None)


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
