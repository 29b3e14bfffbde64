"""Raft wire messages, log entries and the encoding of configurations.

Messages are MessagePack arrays tagged with a small integer, which msgspec validates while decoding. Terms and indexes
are positive, and 0 means "none".
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from cluster.errors import ProtocolViolation
from cluster.serialization.decoding import DECODE_ERRORS

T = TypeVar("T")

Term = Annotated[int, Meta(ge=0, lt=1 << 62)]
Index = Annotated[int, Meta(ge=0, lt=1 << 62)]
ReplicaId = Annotated[str, Meta(pattern=r"^[a-z][a-z0-9-]{0,30}$")]
StoreId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}$")]
Address = Annotated[str, Meta(max_length=262)]
"""A replica's network address, in the transport's format."""
Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{1,16}:[0-9a-f]{1,64}$")]
"""A state digest as ``algorithm:value``."""

TERM_STEP_MAX = 1 << 24
"""How far one message can raise the receiver's term: a month of uninterrupted failed elections.

Without a limit, one message could raise the term to its maximum, and no later election could be decoded.
"""

ENTRY_BYTES_MAX = 4 << 20
"""Maximum size of one entry's data."""

SNAPSHOT_CHUNK_BYTES_MAX = 1 << 20
"""Maximum size of one snapshot chunk."""

RETIRED_MAX = 256
"""Number of retired stores that a configuration remembers."""

# Entry kinds. NOOP opens a leader's term (§5.4.2, §8); CONFIGURATION is the member list.
NOOP, COMMAND, CONFIGURATION = 0, 1, 2

NO_REPLY = -1
"""The `sequence` of an Append that only announces a commit. Followers do not reply unless they reject it."""


class Space(IntEnum):
    """How much room a replica has for its log, best first.

    - OK: Nothing has failed for lack of space.
    - LOW: The disk is full, but entries still fit into the space that was allocated in advance.
    - NONE: The replica cannot append. It can still vote.
    """

    OK = 0
    LOW = 1
    NONE = 2


class Lag(IntEnum):
    """What a replica fails to do in time with the entries that it knows to be committed (see `raft.core.lag`).

    - NONE: It stores and applies them.
    - STATE: It stores them, but its state machine is behind.
    - LOG: It has not stored them, so it cannot help to commit later ones.
    """

    NONE = 0
    STATE = 1
    LOG = 2


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """One slot of the replicated log (§5.3)."""

    term: Term
    index: Index
    kind: int
    data: Annotated[bytes, Meta(max_length=ENTRY_BYTES_MAX)]


class Configuration(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """The cluster's voters and learners, stored as the data of a CONFIGURATION entry.

    Entry 1 holds the first configuration. It fixes the random cluster id and binds each replica id to its random store
    id. The tag is the version of the encoding.

    Attributes:
        cluster_id: Identifies the cluster.
        generation: Increases each time the cluster is restored or recovered.
        voters: Maps replica id to store id. A majority of these is a quorum.
        learners: Replicas that receive the log but count in no majority (dissertation §4.2.1), unless they are also in
            `outgoing`.
        outgoing: The old voters of a joint configuration (§6), whose majority must also agree. Otherwise empty.
        retired: The last `RETIRED_MAX` removed or replaced stores. They never vote or acknowledge again.
        autoleave: Whether the leader leaves a joint configuration automatically.
        addresses: Addresses of the replicas that an operator added. One that is neither voter nor learner yet may join
            with any store.
        observers: Replicas that stay learners until an operator promotes them.
        lease_ns: Duration of the leader's read lease; 0 disables lease reads.
    """

    cluster_id: StoreId
    generation: int
    voters: dict[ReplicaId, StoreId]
    learners: dict[ReplicaId, StoreId] = {}
    outgoing: dict[ReplicaId, StoreId] = {}
    retired: Annotated[tuple[StoreId, ...], Meta(max_length=RETIRED_MAX)] = ()
    autoleave: bool = True
    addresses: dict[ReplicaId, Address] = {}
    observers: tuple[ReplicaId, ...] = ()
    lease_ns: Annotated[int, Meta(ge=0)] = 0


class HardState(Struct, frozen=True, gc=False, array_like=True):
    """The term and vote, which must be durable before they are acted on (Figure 2, persistent state)."""

    term: Term
    voted_for: str | None


class Base(Struct, frozen=True, gc=False, array_like=True):
    """The position before a log's first entry, and the prefix hash there. Index 0 means nothing was compacted."""

    index: Index
    term: Term
    prefix_hash: Annotated[int, Meta(ge=0)]


class Append(Struct, frozen=True, gc=False, array_like=True, tag=1):
    """AppendEntries (§5.3). With no `entries`, it is a heartbeat.

    `sequence` numbers the quorum rounds (see also `NO_REPLY`). `sent_ns` is the leader's clock when it sent a
    heartbeat, echoed in the reply to measure the round trip; 0 means untimed.
    """

    term: Term
    prev_index: Index
    prev_term: Term
    commit_index: Index
    sequence: int
    entries: tuple[Entry, ...]
    sent_ns: int = 0


class AppendReply(Struct, frozen=True, gc=False, array_like=True, tag=2):
    """The response to `Append`.

    If accepted, `match_index` is the last index that is durable here and matches the leader's log. If rejected, it is
    the Append's `prev_index`, and the hint gives the conflicting term and its first index, or the end of the log
    (§5.3).

    A reply to a timed heartbeat echoes `sent_ns` and reports the follower's election timeout (`timeout_ns`), recent
    write latency (`write_ns`) and `State.write_delay_ns`. Otherwise these are 0. Every reply reports the follower's
    `space` and `lag`, and whether it is `catching_up` (see `State.catching_up`).
    """

    term: Term
    accepted: bool
    match_index: Index
    hint_term: Term
    hint_index: Index
    sequence: int
    sent_ns: int = 0
    timeout_ns: Annotated[int, Meta(ge=0)] = 0
    write_ns: Annotated[int, Meta(ge=0)] = 0
    space: Space = Space.OK
    catching_up: bool = False
    lag: Lag = Lag.NONE
    write_delay_ns: Annotated[int, Meta(ge=0)] = 0


class VoteRequest(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """RequestVote (§5.2, §5.4.1). With `pre`, it is a pre-vote and changes no term (dissertation §9.6).

    `sent_ns` is the candidate's clock, echoed in the reply; 0 means untimed. `tiebreak` is random: of two
    pre-candidates with equal logs, the one with the higher value continues. A pre-vote is `early` if the sender has
    lost its connections to the leader, but does not know yet whether the leader has exited.
    """

    term: Term
    last_index: Index
    last_term: Term
    pre: bool
    transfer: bool
    sent_ns: int = 0
    tiebreak: int = 0
    early: bool = False


class VoteReply(Struct, frozen=True, gc=False, array_like=True, tag=4):
    """The response to `VoteRequest`. A granted pre-vote carries the requested term. `early` echoes the request."""

    term: Term
    granted: bool
    pre: bool
    sent_ns: int = 0
    early: bool = False


class BootstrapRequest(Struct, frozen=True, gc=False, array_like=True, tag=5):
    """An empty replica asks an initial peer whether it is empty too."""

    store_id: StoreId


class BootstrapResponse(Struct, frozen=True, gc=False, array_like=True, tag=6):
    """The sender's store id and whether it is empty. `requester` is the store id from the request.

    `leader` is the sender's leader, so that the requester knows where to send its join request.
    """

    store_id: StoreId
    empty: bool
    requester: StoreId
    leader: str | None = None


class BootstrapEntry(Struct, frozen=True, gc=False, array_like=True, tag=7):
    """Entry 1, sent to an empty replica whose store it lists. The response is an `AppendReply`."""

    entry: Entry


class SnapshotId(Struct, frozen=True, gc=False, array_like=True):
    """Identifies a snapshot file by its last included entry, size and CRC32C.

    Two replicas may serialize the same state differently, so chunks of different files must never be mixed.
    """

    index: Index
    term: Term
    size_bytes: Annotated[int, Meta(ge=0, lt=1 << 48)]
    checksum: Annotated[int, Meta(ge=0, lt=1 << 32)]


class SnapshotHeader(Struct, frozen=True, gc=False, array_like=True):
    """Snapshot metadata, stored before the state (§7: last included index and term, and configuration).

    Attributes:
        base: The last included entry and the prefix hash there.
        tail: Where the writer compacted its log to, at or before `base`. Later entries are kept for slow followers.
        configuration_index, configuration: The configuration in effect at `base`, and the index of its entry.
    """

    base: Base
    tail: Base
    configuration_index: Index
    configuration: bytes


class Snapshot(Struct, frozen=True, gc=False):
    """One complete and durable snapshot file."""

    header: SnapshotHeader
    size_bytes: int
    checksum: int

    @property
    def index(self) -> int:
        """Index of the last included entry."""
        return self.header.base.index

    @property
    def term(self) -> int:
        """Term of the last included entry."""
        return self.header.base.term

    @property
    def id(self) -> SnapshotId:
        """The id that replicas use to refer to this file."""
        return SnapshotId(self.index, self.term, self.size_bytes, self.checksum)


class SnapshotChunk(Struct, frozen=True, gc=False, array_like=True, tag=8):
    """One chunk of InstallSnapshot (§7). Empty `data` is a probe that asks how much the receiver already has."""

    term: Term
    snapshot: SnapshotId
    offset: Annotated[int, Meta(ge=0, lt=1 << 48)]
    data: Annotated[bytes, Meta(max_length=SNAPSHOT_CHUNK_BYTES_MAX)]


class SnapshotReply(Struct, frozen=True, gc=False, array_like=True, tag=9):
    """The response to `SnapshotChunk`, requesting the file from byte `offset` on.

    Once the snapshot is installed, the receiver sends an accepting `AppendReply` instead.
    """

    term: Term
    snapshot: SnapshotId
    offset: Annotated[int, Meta(ge=0, lt=1 << 48)]


class JoinRequest(Struct, frozen=True, gc=False, array_like=True, tag=10):
    """A request to the leader to add a store that is not in the configuration (§6)."""

    store_id: StoreId


class Admission(Struct, frozen=True, gc=False, array_like=True, tag=11):
    """Tells an empty replica that a configuration lists its store, so it may accept entries and snapshots."""

    store_id: StoreId


class TimeoutNow(Struct, frozen=True, gc=False, array_like=True, tag=12):
    """Tells the target of a leadership transfer to campaign at once (dissertation §3.10).

    `released` means that neither the sender nor any earlier leader still serves reads by lease.
    """

    term: Term
    released: bool = False


class DigestReport(Struct, frozen=True, gc=False, array_like=True, tag=13):
    """The digest of the sender's state after applying `index`. `wants_reply` requests the receiver's digest."""

    index: Index
    digest: Digest
    wants_reply: bool


class RefetchRequest(Struct, frozen=True, gc=False, array_like=True, tag=14):
    """A diverged follower's request for a snapshot with an index greater than `after`."""

    term: Term
    after: Index


class ReadIndexRequest(Struct, frozen=True, gc=False, array_like=True, tag=15):
    """A follower's request to the leader of `term` for a read index (dissertation §6.4)."""

    term: Term
    number: int


class ReadIndexResponse(Struct, frozen=True, gc=False, array_like=True, tag=16):
    """The read index for request `number` and all earlier requests."""

    term: Term
    number: int
    index: Index


class LogCheck(Struct, frozen=True, gc=False, array_like=True, tag=17):
    """Reminds a follower that its store acknowledged entry `index` to the leader of `term`. It has no response.

    `entry_term` is the term of that entry, or 0 if the leader has compacted it.
    """

    term: Term
    store_id: StoreId
    index: Index
    entry_term: Term


Message = (
    Append
    | AppendReply
    | VoteRequest
    | VoteReply
    | BootstrapRequest
    | BootstrapResponse
    | BootstrapEntry
    | SnapshotChunk
    | SnapshotReply
    | JoinRequest
    | Admission
    | TimeoutNow
    | DigestReport
    | RefetchRequest
    | ReadIndexRequest
    | ReadIndexResponse
    | LogCheck
)

_encoder = msgspec.msgpack.Encoder()
_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def decode_from_peer(decoder: msgspec.msgpack.Decoder[T], data: bytes | msgspec.Raw, what: str) -> T:
    """Decode untrusted bytes. Raises ProtocolViolation, whose message begins with `what`."""
    try:
        return decoder.decode(data)
    except DECODE_ERRORS as error:
        raise ProtocolViolation(f"{what} of {len(data)} bytes is malformed: {error}") from None


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration as the data of a CONFIGURATION entry."""
    return _encoder.encode(configuration)


def decode_configuration(data: bytes) -> Configuration:
    """Inverse of `encode_configuration`; raises one of `DECODE_ERRORS`."""
    return _configuration_decoder.decode(data)
