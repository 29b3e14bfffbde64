from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct

from cluster.errors import PeerError
from raft.errors import SkerryError

PROPOSE = "propose"


class ProposeCall(Struct, frozen=True, gc=False, array_like=True):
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


class Answer(Struct, frozen=True, gc=False, array_like=True):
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
_propose_decoder = msgspec.msgpack.Decoder(ProposeCall)
_answer_decoder = msgspec.msgpack.Decoder(Answer)


def encode_call(call: Struct) -> bytes:
    """Encode a request."""
    return _encoder.encode(call)


def decode_propose(body: bytes) -> ProposeCall:
    """Decode a forwarded proposal. Raises msgspec.DecodeError or ValidationError."""
    return _propose_decoder.decode(body)


def encode_answer(answer: Answer) -> bytes:
    """Encode a response."""
    return _encoder.encode(answer)


def refusal(error: SkerryError) -> Answer:
    """Wrap an error in a response."""
    failure = Failure(error.code, error.message, error.hint, error.retryable, error.outcome, error.details)
    return Answer(0, 0, b"", failure)


def told(error: PeerError) -> Failure:
    """Extract the peer's own code and outcome from a transport error."""
    return Failure(error.peer_code, error.message, error.hint, error.peer_retryable, error.peer_outcome, error.details)


def decode_answer(body: bytes) -> Answer:
    """Decode a response, raising the error it carries, if any.

    Raises:
        RemoteError: The other replica rejected the request.
        msgspec.DecodeError, msgspec.ValidationError: The body is malformed.
    """
    answer = _answer_decoder.decode(body)
    if answer.failure is not None:
        raise RemoteError(answer.failure)
    return answer
