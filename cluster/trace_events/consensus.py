"""Events of Raft and its storage."""

from __future__ import annotations

from cluster.trace_codes import RoleCause
from cluster.trace_events.base import Declaration


class Store(Declaration, frozen=True, tag="store"):
    """A replica started with this durable state."""

    id: str
    """The store ID, which changes when the disk is wiped."""
    term: int
    candidate: str | None
    """The candidate that the replica voted for in `term`."""
    index: int
    """The last index of the log."""
    election_ms: int


class Role(Declaration, frozen=True, tag="role"):
    """A replica changed its Raft role or its term, or learned of a leader."""

    role: str
    term: int
    leader: str | None
    why: str
    cause: RoleCause = RoleCause.OTHER


class Vote(Declaration, frozen=True, tag="vote"):
    """A vote became durable."""

    term: int
    candidate: str
    why: str
    log: tuple[int, int]
    """The term and index of the voter's last entry."""


class _Range(Declaration, frozen=True):
    """The fields that describe the log entries from `first` to `index`."""

    term: int
    first: int
    index: int
    last_term: int
    """The term of the entry at `index`."""
    ph: str
    """The prefix hash: a hash of the log up to `index`."""
    marks: list[tuple[int, str]]
    """A sample of (index, prefix hash) pairs."""


class Append(_Range, frozen=True, tag="append"):
    """Log entries became durable."""

    recovered: bool = False
    """The entries come from the disk or from a snapshot, not from the leader's log."""
    snapshot: int = 0
    """The index of the snapshot that the log starts from."""


class Commit(_Range, frozen=True, tag="commit"):
    """A replica learned that log entries are committed."""


class Apply(Declaration, frozen=True, tag="apply"):
    """The state machine applied the entries from `first` to `index`."""

    first: int
    index: int
    ph: str
    """The prefix hash at `index`."""


class Digest(Declaration, frozen=True, tag="digest"):
    """A replica computed the digest of its state."""

    index: int
    digest: str


class Upgrade(Declaration, frozen=True, tag="upgrade"):
    """A leader replayed the log of an earlier version, or a replica installed the resulting state."""

    do: str
    """``replay`` or ``install``."""
    index: int
    """The last entry that was replayed, or the entry that completed the state."""
    rules: int
    digest: str = ""
    """The digest of the installed state."""


class Disk(Declaration, frozen=True, tag="disk"):
    """A snapshot was written or loaded, a write was slow or failed, or the totals of recent writes are reported."""

    op: str
    bytes: int
    us: int
    """The duration in microseconds."""
    index: int = 0
    """The index of the snapshot."""
    ph: str = ""
    """The prefix hash at `index`."""
    count: int = 0
    """The number of writes in a total."""
    err: str = ""
