from __future__ import annotations

from typing import Any

import msgspec

from raft.errors import OutcomeUnknown
from raft.messages import DECODE_ERRORS
from scheduler.state.results import (
    CollectResult,
    JobResult,
    LockResult,
    LossResult,
    NamespaceResult,
    NodeResult,
    OwnersResult,
    PlanResult,
    PoolResult,
    Result,
    SessionResult,
    StatusResult,
    StopsResult,
)

_RESULT_TYPES: tuple[type[Result], ...] = (
    Result,
    LossResult,
    NodeResult,
    JobResult,
    PlanResult,
    StatusResult,
    StopsResult,
    OwnersResult,
    CollectResult,
    SessionResult,
    LockResult,
    NamespaceResult,
    PoolResult,
)
_decoders = {kind.__name__: msgspec.msgpack.Decoder(kind) for kind in _RESULT_TYPES}
_tagged = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])


def encode_result(result: Any) -> bytes:
    """Encode a `Result` for a caller on another replica, without its changes: each replica derives those itself."""
    assert isinstance(result, Result), "only commands have results that are forwarded"
    return msgspec.msgpack.encode((type(result).__name__, result.for_caller()))


def decode_result(data: bytes) -> Result:
    """Inverse of `encode_result`.

    Raises:
        OutcomeUnknown: The result cannot be decoded, probably because the leader runs another version.
    """
    try:
        kind, raw = _tagged.decode(data)
        return _decoders[kind].decode(raw)
    except (*DECODE_ERRORS, KeyError) as error:
        raise OutcomeUnknown(f"cannot decode the leader's response: {error}", hint="check its version") from None
