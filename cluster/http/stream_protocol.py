"""The wire format of client streams, which multiplex many API requests over one WebSocket.

The token travels in the upgrade request. The replica first sends a `Welcome`. The client then sends frames of requests,
and the replica sends frames of responses in any order. All are MessagePack arrays. Each request takes one flow-control
credit, which its response returns.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from raft.messages import decode_from_peer
from skerry.base.errors import ProtocolViolation

STREAM_PATH = "/v1/stream"
PROTOCOL_VERSION = 1
FRAME_BYTES = 1 << 20
"""No more items are added to a frame once it reaches this size."""
REQUEST_OVERHEAD_BYTES = 32
"""The maximum encoding overhead of a request, excluding its target and body."""


class Welcome(Struct, frozen=True, array_like=True):
    """The replica's first message: its ID, the leader, and the limits on requests in flight and on body size."""

    protocol: int
    node: str
    leader: str
    calls_max: int
    body_bytes_max: int


class StreamRequest(Struct, frozen=True, array_like=True, gc=False):
    """An HTTP request without headers; `body` may be empty."""

    id: Annotated[int, Meta(ge=0, lt=1 << 62)]
    method: Annotated[str, Meta(max_length=16)]
    target: Annotated[str, Meta(max_length=8190)]
    body: bytes


class StreamResponse(Struct, frozen=True, array_like=True, gc=False):
    """The response to request `id`. For a status of 400 or above, the body is a problem document."""

    id: int
    status: int
    body: bytes


class ResponseFrame(Struct, frozen=True, array_like=True, gc=False):
    """A frame of responses, with the current leader ("" if unknown)."""

    leader: str
    responses: list[StreamResponse]


_encoder = msgspec.msgpack.Encoder()
_requests_decoder = msgspec.msgpack.Decoder(list[StreamRequest])
_responses_decoder = msgspec.msgpack.Decoder(ResponseFrame)
_welcome_decoder = msgspec.msgpack.Decoder(Welcome)


def encode_requests(requests: list[tuple[int, str, str, bytes]]) -> bytes:
    """Encode a frame of (id, method, target, body) requests."""
    return _encoder.encode(requests)


def decode_requests(data: bytes) -> list[StreamRequest]:
    """Decode a frame of requests; raises ProtocolViolation."""
    return decode_from_peer(_requests_decoder, data, "a request frame")


def encode_responses(leader: str, responses: list[tuple[int, int, bytes]]) -> bytes:
    """Encode a frame of (id, status, body) responses."""
    return _encoder.encode((leader, responses))


def decode_responses(data: bytes) -> ResponseFrame:
    """Decode a frame of responses; raises ProtocolViolation."""
    return decode_from_peer(_responses_decoder, data, "a response frame")


def encode_welcome(welcome: Welcome) -> bytes:
    """Encode a welcome."""
    return _encoder.encode(welcome)


def decode_welcome(data: bytes) -> Welcome:
    """Decode a welcome; raises ProtocolViolation if it is malformed or has another protocol version."""
    welcome = decode_from_peer(_welcome_decoder, data, "the welcome")
    if welcome.protocol != PROTOCOL_VERSION:
        raise ProtocolViolation(f"{welcome.node} speaks stream protocol {welcome.protocol}, not {PROTOCOL_VERSION}")
    return welcome
