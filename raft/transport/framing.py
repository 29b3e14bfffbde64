"""The wire format of replica-to-replica links, and validation of the handshake. No I/O.

A link is a one-way WebSocket: only the dialer sends frames, and responses return on the reverse link. The dialer's
`Hello` travels in a header of the upgrade request, so a rejection is an ordinary HTTP response and unauthenticated data
never reaches the frame decoder. The listener sends a single message, its `Welcome`.

A frame is the MessagePack array ``[lamport, hlc, [item, …]]``. Each item is an array that starts with its tag. An
item's ``counter`` is the last part of its trace message ID, or 0 if it is not traced.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Collection
from typing import Annotated
from zlib import crc32

import msgspec
from msgspec import Meta, Raw, Struct

from cluster.compatibility import RULES
from cluster.config.settings import ADDRESS_PATTERN
from cluster.errors import ProtocolViolation
from cluster.net.topology import HOPS_MAX
from raft.messages import Message, decode_from_peer

PROTOCOL_VERSION = RULES
"""Replicas with different rules would reach different states from one log, so they do not link."""
LINK_PATH = "/v1/links"
HELLO_HEADER = "Skerry-Hello"

FRAME_BYTES_MAX = 8 << 20
"""Maximum frame size. A frame that announces more closes the link before it is buffered."""
BATCH_BYTES = 1 << 20
"""No more items are added to a frame once it reaches this size."""
REQUEST_BYTES_MAX = 4 << 20
"""Maximum size of a request or response body."""
HELLO_BYTES_MAX = 2048
REPORTS_MAX = 64
"""Maximum number of replicas in a link report or a path. It is well above the size of any cluster."""

WRONG_CLUSTER = "wrong-cluster"
WRONG_GENERATION = "wrong-generation"
PROTOCOL_VERSION_DIFFERS = "protocol-version"
WRONG_NODE = "wrong-node"
UNKNOWN_NODE = "unknown-node"
DUPLICATE_STORE = "duplicate-store"
DUPLICATE_NODE = "duplicate-node"
RETIRED_STORE = "retired-store"
REPLACED_STORE = "replaced-store"
BAD_HELLO = "bad-hello"
TOO_MANY_LINKS = "too-many-links"
STOPPING = "stopping"

OTHER_RULES_HINT = "install the newer version for every replica, and restart it; see docs/guides/upgrading.md"

_COUNTER_BITS, _INCARNATION_BITS = 36, 26
"""Layout of a request ID. The counter lasts for months under load, and consecutive incarnations rarely collide."""

Counter = Annotated[int, Meta(ge=0, lt=1 << 62)]
Clock = Annotated[int, Meta(ge=0, lt=1 << 62)]
Short = Annotated[str, Meta(max_length=256)]
Body = Annotated[bytes, Meta(max_length=REQUEST_BYTES_MAX)]


class Hello(Struct, frozen=True, gc=False, array_like=True):
    """The dialer's half of the handshake.

    Attributes:
        cluster_id: Empty until the dialer's cluster is bootstrapped.
        address: Where the dialer accepts links.
    """

    protocol: int
    cluster_name: Short
    cluster_id: Short
    generation: int
    node: Short
    store_id: Short
    incarnation: Short
    to: Short
    address: Annotated[str, Meta(max_length=262, pattern=ADDRESS_PATTERN)] = ""


class Welcome(Struct, frozen=True, gc=False, array_like=True):
    """The listener's reply to an accepted `Hello`."""

    protocol: int
    node: Short
    store_id: Short
    incarnation: Short
    cluster_id: Short
    wall_ns: int = 0
    """As in `Pong`. A replica can win an election before its first pong, and must know the other clocks by then."""


class Consensus(Struct, frozen=True, gc=False, array_like=True, tag=1):
    """A Raft message. It may be dropped."""

    counter: Counter
    message: Message


class Ping(Struct, frozen=True, gc=False, array_like=True, tag=2):
    """A liveness probe for the connection numbered `link`."""

    link: Counter
    number: Counter


class Pong(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """The reply to a `Ping`, sent on the reverse link, with the sender's monotonic and wall clocks (0 if unknown)."""

    link: Counter
    number: Counter
    at_ns: Annotated[int, Meta(ge=0)] = 0
    wall_ns: int = 0


class Request(Struct, frozen=True, gc=False, array_like=True, tag=4):
    """An RPC request, which the peer abandons after `timeout_ms`.

    Attributes:
        id: `request_id_base` plus the message counter, so that IDs differ between incarnations.
        untraced: Neither the request nor its response is recorded in the trace.
        until_ns: Deadline on the receiver's clock, after which the request must not start; 0 if unknown.
    """

    id: Counter
    method: Annotated[str, Meta(max_length=64)]
    timeout_ms: Annotated[int, Meta(ge=1, le=3_600_000)]
    body: Body
    untraced: bool = False
    until_ns: Annotated[int, Meta(ge=0)] = 0


class Response(Struct, frozen=True, gc=False, array_like=True, tag=5):
    """The successful response to request `id`."""

    counter: Counter
    id: Counter
    body: Body


class Failure(Struct, frozen=True, gc=False, array_like=True, tag=6):
    """The error response to request `id`; `details` is JSON."""

    counter: Counter
    id: Counter
    code: Annotated[str, Meta(max_length=64)]
    message: Annotated[str, Meta(max_length=4096)]
    hint: Annotated[str, Meta(max_length=4096)]
    retryable: bool
    outcome: Annotated[str, Meta(pattern="^(not-done|unknown)$")]
    details: Annotated[bytes, Meta(max_length=65_536)]


class LinkReport(Struct, frozen=True, array_like=True):
    """One replica's description of its own links.

    Attributes:
        version: Grows with every change; the highest version wins.
        delays_ms: The round-trip time to each member that the replica knows; None if the link is down.
    """

    version: Counter
    delays_ms: Annotated[dict[Short, Counter | None], Meta(max_length=REPORTS_MAX)]


class LinkReports(Struct, frozen=True, array_like=True, tag=7):
    """The newest report of each replica, as far as the sender knows."""

    reports: Annotated[dict[Short, LinkReport], Meta(max_length=REPORTS_MAX)]


class Origin(Struct, frozen=True, gc=False, array_like=True):
    """What the destination of a relayed item would have learned from the origin's `Hello`."""

    store_id: Short
    incarnation: Short
    cluster_id: Short
    generation: int


class Relayed(Struct, frozen=True, gc=False, array_like=True, tag=8):
    """An envelope that carries an encoded item along `path`, from its first replica to its last."""

    path: Annotated[tuple[Short, ...], Meta(min_length=3, max_length=REPORTS_MAX)]
    origin: Origin
    payload: bytes


Call = Request | Response | Failure
Item = Consensus | Ping | Pong | Request | Response | Failure | LinkReports | Relayed


def request_id_base(incarnation: str) -> int:
    """Return the base of an incarnation's request IDs, which keeps a late response from matching after a restart."""
    return crc32(incarnation.encode()) % (1 << _INCARNATION_BITS) << _COUNTER_BITS


def counter_in(request_id: int) -> int:
    """Extract the message counter from a request ID."""
    return request_id & (1 << _COUNTER_BITS) - 1


class Frame(Struct, frozen=True, gc=False, array_like=True):
    """A batch of items, with the sender's logical clocks after all of them were traced."""

    lc: Clock
    hlc: Clock
    items: Annotated[tuple[Raw, ...], Meta(max_length=8192)]


class Identity(Struct, frozen=True, gc=False):
    """The local replica's current identity, against which handshakes are validated.

    Attributes:
        retired: IDs of stores that the committed configuration has replaced; they may no longer connect.
        address: Where this replica accepts links.
        members: The IDs of the cluster's replicas.
    """

    node: str
    store_id: str
    incarnation: str
    cluster_name: str
    cluster_id: str
    generation: int
    retired: tuple[str, ...] = ()
    address: str = ""
    members: tuple[str, ...] = ()


class LiveLink(Struct, frozen=True, gc=False):
    """The sender of an inbound link that was recently active."""

    node: str
    incarnation: str
    store_id: str


class Rejection(Struct, frozen=True, gc=False):
    """The reason for rejecting a handshake, logged on both sides."""

    code: str
    message: str
    hint: str


_encoder = msgspec.msgpack.Encoder()
_frame_decoder = msgspec.msgpack.Decoder(Frame)
_item_decoder: msgspec.msgpack.Decoder[Item] = msgspec.msgpack.Decoder(Item)
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_welcome_decoder = msgspec.msgpack.Decoder(Welcome)


def encode_item(item: Item) -> bytes:
    """Encode one item."""
    return _encoder.encode(item)


def encode_frame(lc: int, hlc: int, items: list[bytes]) -> bytes:
    """Encode a frame from already encoded items."""
    return _encoder.encode((lc, hlc, list(map(Raw, items))))  # same bytes as a `Frame`, but faster


def decode_frame(data: bytes) -> Frame:
    """Decode a frame, leaving its items raw; raises ProtocolViolation."""
    return decode_from_peer(_frame_decoder, data, "a frame")


def decode_item(raw: Raw | bytes) -> Item:
    """Decode and validate one item; raises ProtocolViolation."""
    return decode_from_peer(_item_decoder, raw, "an item")


def encode_hello(hello: Hello) -> str:
    """Encode a hello as an HTTP header value."""
    return base64.urlsafe_b64encode(_encoder.encode(hello)).decode("ascii")


def decode_hello(text: str) -> Hello:
    """Inverse of `encode_hello`; raises ProtocolViolation."""
    if len(text) > HELLO_BYTES_MAX:
        raise ProtocolViolation(f"a hello of {len(text)} characters is longer than {HELLO_BYTES_MAX}")
    try:
        return _hello_decoder.decode(base64.urlsafe_b64decode(text.encode("ascii")))
    except (msgspec.DecodeError, UnicodeError, binascii.Error, ValueError) as error:
        raise ProtocolViolation(f"the hello is malformed: {error}") from None


def encode_welcome(welcome: Welcome) -> bytes:
    """Encode a welcome, the only message that the listener sends."""
    return _encoder.encode(welcome)


def decode_welcome(data: bytes) -> Welcome:
    """Inverse of `encode_welcome`; raises ProtocolViolation."""
    return decode_from_peer(_welcome_decoder, data, "the welcome")


def check_hello(hello: Hello, me: Identity, peers: Collection[str], live: tuple[LiveLink, ...]) -> Rejection | None:
    """Validate the handshake of an authenticated dialer, and return None to accept it.

    Args:
        me: The local replica.
        peers: IDs of the known replicas.
        live: Recently active inbound links.
    """
    if hello.protocol != PROTOCOL_VERSION:
        return Rejection(
            PROTOCOL_VERSION_DIFFERS,
            f"{hello.node} runs another version of Skerry: it has rules {hello.protocol}, {me.node} {PROTOCOL_VERSION}",
            OTHER_RULES_HINT,
        )
    if hello.cluster_name != me.cluster_name:
        return _wrong_cluster(hello, me, hello.cluster_name, me.cluster_name)
    if hello.cluster_id and me.cluster_id:
        if hello.cluster_id != me.cluster_id:
            return _wrong_cluster(hello, me, hello.cluster_id, me.cluster_id)
        if hello.generation != me.generation:
            return Rejection(
                WRONG_GENERATION,
                f"{hello.node} has generation {hello.generation}, but {me.node} has {me.generation}",
                "the cluster was restored: restart the older replica with an empty directory and --join",
            )
    if hello.to != me.node:
        return Rejection(
            WRONG_NODE,
            f"{hello.node} dialed {hello.to}, but this address is {me.node}",
            f"correct the address of {hello.to} in replica.peers of {hello.node}",
        )
    return _check_node(hello, me, peers) or _check_store(hello, me, live)


def _check_node(hello: Hello, me: Identity, peers: Collection[str]) -> Rejection | None:
    """Require a known replica ID, unless the dialer is in this cluster: it may have been added while we were down."""
    if hello.node == me.node:
        return Rejection(
            DUPLICATE_NODE, f"another process uses the replica ID {me.node}", "give each replica its own replica.id"
        )
    related = hello.cluster_id != "" and hello.address != "" and me.cluster_id in ("", hello.cluster_id)
    if hello.node not in peers and not related:
        return Rejection(
            UNKNOWN_NODE, f"replica {hello.node} is unknown to {me.node}", "start it with --join to add it"
        )
    return None


def _check_store(hello: Hello, me: Identity, live: tuple[LiveLink, ...]) -> Rejection | None:
    """Reject a store that was replaced, and a store or replica ID that another live process is using."""
    store = hello.store_id
    others = [link for link in live if link.incarnation != hello.incarnation]
    is_id_in_use = hello.node in [link.node for link in others]
    if store in me.retired and hello.node in me.members and not is_id_in_use:
        return Rejection(
            REPLACED_STORE,
            f"store {store[:8]}… of {hello.node} was replaced, so its data directory has gone back",
            f"{hello.node} rejoins with an empty store by itself",
        )
    if store in me.retired:
        return Rejection(
            RETIRED_STORE,
            f"store {store[:8]}… of {hello.node} was removed or replaced, and may no longer connect",
            f"unless {hello.node} was removed on purpose, start it with an empty or its current data directory",
        )
    if store == me.store_id or store in [link.store_id for link in others]:
        return Rejection(
            DUPLICATE_STORE,
            f"store {store[:8]}… of {hello.node} is in use by another live process",
            "stop the other process; never start a copy of a data directory",
        )
    if is_id_in_use:
        return Rejection(
            DUPLICATE_NODE,
            f"another live process uses the replica ID {hello.node}",
            "give each replica its own replica.id, or stop the other process",
        )
    return None


def check_relayed(envelope: Relayed, sender: LiveLink, me: Identity, members: Collection[str]) -> str:
    """Return why an envelope must be dropped, or "" to accept it.

    Every replica on the path makes these checks. The first relay has authenticated the origin, and each later replica
    the relay before it, so only a member can start or continue a path.

    Args:
        sender: The authenticated dialer of the link on which the envelope arrived.
        me: The local replica.
        members: IDs of the other members.
    """
    path, origin = envelope.path, envelope.origin
    if len(path) - 1 > HOPS_MAX or len(set(path)) < len(path):
        return "hop-limit"
    if sender.node not in members:
        return "not-a-member"
    if me.node not in path[1:] or path[path.index(me.node) - 1] != sender.node:
        return "forged"
    if path[0] == sender.node and (origin.store_id, origin.incarnation) != (sender.store_id, sender.incarnation):
        return "forged"
    if path[0] not in members:
        return "not-a-member"
    if origin.store_id in me.retired:
        return RETIRED_STORE
    if origin.cluster_id and me.cluster_id and (origin.cluster_id, origin.generation) != (me.cluster_id, me.generation):
        return WRONG_CLUSTER
    return ""


def _wrong_cluster(hello: Hello, me: Identity, theirs: str, ours: str) -> Rejection:
    return Rejection(
        WRONG_CLUSTER,
        f"{hello.node} belongs to cluster {theirs!r}, {me.node} to {ours!r}",
        "check cluster.name, the data directories and the addresses in replica.peers",
    )
