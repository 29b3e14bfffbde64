"""The inputs (events) and outputs (effects) of `Core.step`.

The driver must execute effects in order. A `Persist` may stay in flight while later steps run, but a `Send` with
`after_persist` waits until every earlier `Persist` is durable. When a write completes, the driver steps `Persisted`,
executes that step's effects and then releases the held messages.
"""

from __future__ import annotations

from msgspec import Struct

from raft.changes import Change
from raft.messages import Message, Snapshot, SnapshotId


class Tick(Struct, frozen=True, gc=False):
    """The deadline from `Core.next_deadline_ns` has been reached."""

    now_ns: int


class Received(Struct, frozen=True, gc=False):
    """A message arrived from replica `sender`. `store` is the store id from its connection handshake."""

    now_ns: int
    sender: str
    message: Message
    store: str


class Proposal(Struct, frozen=True, gc=False):
    """One command to replicate; `id` is unique within the process."""

    id: int
    data: bytes


class Proposed(Struct, frozen=True, gc=False):
    """A batch of commands to replicate, in order."""

    now_ns: int
    proposals: tuple[Proposal, ...]


class TransferLeadership(Struct, frozen=True, gc=False):
    """Call `id` requests a leadership transfer to voter `to`, or to the first voter that is ready."""

    now_ns: int
    id: int
    to: str | None = None


class ChangeMembers(Struct, frozen=True, gc=False):
    """Call `id` requests a membership change."""

    now_ns: int
    id: int
    change: Change


class PeerGone(Struct, frozen=True, gc=False):
    """The process of `peer` appears to have exited: its connection closed and reconnecting is refused."""

    now_ns: int
    peer: str


class ReadRequested(Struct, frozen=True, gc=False):
    """Calls request linearizable reads (dissertation §6.4). Each id gets one response.

    Attributes:
        anywhere: The read may be served by lease or on a follower. If False, a quorum must confirm that this replica is
            the leader.
        wait_ns: How long the reads may wait to share a quorum round with other reads or the next heartbeat.
    """

    now_ns: int
    ids: tuple[int, ...]
    anywhere: bool = False
    wait_ns: int = 0


class Persisted(Struct, frozen=True, gc=False):
    """All writes up to number `write` are durable.

    Attributes:
        last_term, last_index: The end of the log at the time of the write, so that a suffix overwritten since then
        never counts as durable.
        full: The disk is full except for the space reserved for terms and votes.
    """

    now_ns: int
    write: int
    last_term: int
    last_index: int
    full: bool = False


class WritesTimed(Struct, frozen=True, gc=False):
    """Reports the p99 latency of local writes over the last few seconds; 0 if there were none."""

    now_ns: int
    write_ns: int


class ApplyDone(Struct, frozen=True, gc=False):
    """The state machine has applied everything up to `index`."""

    now_ns: int
    index: int


class Digested(Struct, frozen=True, gc=False):
    """The digest of the state right after applying `index` has been computed (see `messages.Digest`)."""

    now_ns: int
    index: int
    digest: str


class StateDropped(Struct, frozen=True, gc=False):
    """The state machine's state has been discarded: no more entries are applied and no snapshots are taken."""

    now_ns: int


class SnapshotTaken(Struct, frozen=True, gc=False):
    """A local snapshot is durable, so the log can be compacted."""

    now_ns: int
    snapshot: Snapshot


class ChunkTaken(Struct, frozen=True, gc=False):
    """The file of an incoming snapshot has been written up to `offset`."""

    now_ns: int
    snapshot: SnapshotId
    offset: int


class SnapshotReceived(Struct, frozen=True, gc=False):
    """An incoming snapshot is complete, verified and durable."""

    now_ns: int
    snapshot: Snapshot


class SnapshotLost(Struct, frozen=True, gc=False):
    """The file of this snapshot is unreadable, so it cannot be sent to followers."""

    now_ns: int
    snapshot: SnapshotId


Event = (
    Tick
    | Received
    | Proposed
    | TransferLeadership
    | ChangeMembers
    | PeerGone
    | ReadRequested
    | Persisted
    | WritesTimed
    | ApplyDone
    | Digested
    | StateDropped
    | SnapshotTaken
    | ChunkTaken
    | SnapshotReceived
    | SnapshotLost
)
