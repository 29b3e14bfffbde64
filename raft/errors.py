"""The errors raised by Raft and its storage."""

from __future__ import annotations

from cluster.errors import SkerryError, StoreError


class NotLeader(SkerryError):
    """This replica is not the leader. ``details["leader"]`` names the leader if it is known."""

    code = "not-leader"
    retryable = True


class NoSuccessor(SkerryError):
    """No voter took over in a leadership transfer. This replica remains the leader if it can."""

    code = "no-successor"
    retryable = True


class MembershipRefused(SkerryError):
    """The leader rejected a membership change. `code` names the rule that it violates."""

    def __init__(self, code: str, message: str, *, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # per instance, not per class


class Removed(SkerryError):
    """This replica's store was removed or replaced while it was offline, so the process exits."""

    code = "removed"


class ProposalDropped(SkerryError):
    """The proposal's entry was overwritten by another leader: it certainly did not happen."""

    code = "proposal-dropped"
    retryable = True


class StateDiverged(SkerryError):
    """This replica's state differs from the majority's, or the replicas differ and there is no majority."""

    code = "state-diverged"
    retryable = True


class SnapshotLate(SkerryError):
    """No snapshot of the state was written in time."""

    code = "snapshot-late"
    retryable = True


class Overloaded(SkerryError):
    """Too many bytes are waiting to be committed; slow down."""

    code = "overloaded"
    retryable = True


class LogFull(SkerryError):
    """The log reached its size limit before a snapshot could compact it."""

    code = "log-full"
    retryable = True


class DiskFull(SkerryError):
    """The disk has no space for another log segment."""

    code = "disk-full"
    retryable = True


class StoreTooNew(StoreError):
    """The data directory was written by a newer version."""

    code = "store-too-new"


class StoreTooOld(StoreError):
    """The data directory has a format that this version no longer reads."""

    code = "store-too-old"


class StoreForeign(StoreError):
    """The data directory belongs to another node or another cluster."""

    code = "store-foreign"


class StoreCloned(StoreError):
    """The data directory was copied: its recorded inode is not its own."""

    code = "cloned-store"


class StoreCorrupt(StoreError):
    """The log is corrupt beyond a torn last write. This store must not vote again."""

    code = "store-corrupt"


class StoreReverted(StoreCorrupt):
    """The data directory went back to an earlier state. The replica restarts, and rejoins with an empty store."""

    code = "store-reverted"
