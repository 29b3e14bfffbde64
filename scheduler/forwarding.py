from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct

from cluster.errors import PeerError
from raft.errors import SkerryError

PROPOSE = "propose"


class ProposeRequest(Struct, frozen=True, gc=False, array_like=True):
    """A request to commit and apply `data` within `timeout_ms`.

    `term` is the leader's term as the sender knows it, or 0 from an older version. A request from another term is
    stale: its sender has retried since, and may have sent later requests.
    """

    data: bytes
    timeout_ms: int
    term: int = 0


class Failure(Struct, frozen=True, gc=False, array_like=True):
    """A `SkerryError` on the wire."""

    code: str
    message: str
    hint: str
    retryable: bool
    outcome: str
    details: dict[str, Any]


class LeaderResponse(Struct, frozen=True, gc=False, array_like=True):
    """The log position of a committed command and its encoded result, or the failure."""

    index: int
    term: int
    result: bytes
    failure: Failure | None


class RemoteError(SkerryError):
    """An error from another replica, with its original code and outcome."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message, hint=failure.hint, **failure.details)
        self.code = failure.code  # type: ignore[misc]  # per answer, not per class
        self.retryable = failure.retryable  # type: ignore[misc]
        self.outcome = failure.outcome  # type: ignore[misc]


_encoder = msgspec.msgpack.Encoder(enc_hook=str)
_propose_decoder = msgspec.msgpack.Decoder(ProposeRequest)
_response_decoder = msgspec.msgpack.Decoder(LeaderResponse)


def encode_request(request: Struct) -> bytes:
    """Encode a request."""
    return _encoder.encode(request)


def decode_propose(body: bytes) -> ProposeRequest:
    """Decode a forwarded proposal. Raises msgspec.DecodeError or ValidationError."""
    return _propose_decoder.decode(body)


def encode_response(response: LeaderResponse) -> bytes:
    """Encode a response."""
    return _encoder.encode(response)


def error_response(error: SkerryError) -> LeaderResponse:
    """Wrap an error in a response."""
    failure = Failure(error.code, error.message, error.hint, error.retryable, error.outcome, error.details)
    return LeaderResponse(0, 0, b"", failure)


def peer_failure(error: PeerError) -> Failure:
    """Extract the peer's own code and outcome from a transport error."""
    return Failure(error.peer_code, error.message, error.hint, error.peer_retryable, error.peer_outcome, error.details)


def decode_response(body: bytes) -> LeaderResponse:
    """Decode a response, raising the error it carries, if any.

    Raises:
        RemoteError: The other replica rejected the request.
        msgspec.DecodeError, msgspec.ValidationError: The body is malformed.
    """
    response = _response_decoder.decode(body)
    if response.failure is not None:
        raise RemoteError(response.failure)
    return response
