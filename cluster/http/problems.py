"""Convert errors to HTTP responses: RFC 9457 problem documents, and the status of each error code."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

import msgspec
from msgspec import Struct

from cluster.errors import PeerError, SkerryError
from cluster.net.interfaces import DialRefused, Response

PROBLEM_TYPE = "application/problem+json"
REFUSED_HEADER, _DETAIL_HEADER, _HINT_HEADER = "Skerry-Refused", "Skerry-Detail", "Skerry-Hint"
"""The code, message and hint of a rejected WebSocket upgrade. WebSocket clients do not read the response's body."""

STATUSES: dict[str, int] = {
    "bad-request": 400,
    "bad-config": 500,
    "unauthorized": 401,
    "forbidden": 403,
    "bad-token": 401,
    "bad-certificate": 401,
    "bad-join-token": 401,
    "revoked": 403,
    "wrong-role": 403,
    "wrong-identity": 403,
    "not-found": 404,
    "method-not-allowed": 405,
    "request-timeout": 408,
    "conflict": 409,
    "body-too-large": 413,
    "unsupported-media-type": 415,
    "too-many-requests": 429,
    "internal": 500,
    "protocol-violation": 502,
    "peer-error": 502,
    "peer-unreachable": 504,
    "not-leader": 503,
    "no-quorum": 503,
    "proposal-dropped": 503,
    "no-successor": 503,
    "state-diverged": 503,
    "overloaded": 503,
    "snapshot-late": 503,
    "log-full": 507,
    "disk-full": 507,
    "outcome-unknown": 504,
}
"""The HTTP status of each error code in `raft` and `cluster`. Higher packages add their own."""


class Problem(Struct, frozen=True, kw_only=True):
    """An RFC 9457 problem document with Skerry's extension fields."""

    type: str
    """``urn:skerry:problem:CODE``"""
    title: str
    status: int
    detail: str
    """What happened."""
    code: str
    """A stable identifier of the error."""
    hint: str
    """What to do about it."""
    retryable: bool
    """Whether the same request may succeed later."""
    outcome: str
    """``not-done`` if the request had no effect, or ``unknown`` if it still may: retry with the same request id."""
    leader: str | None
    """The current leader, if this replica knows it."""
    details: dict[str, Any]
    """Extra fields specific to the code, such as the ``path`` of an invalid field."""


def problem_of(error: SkerryError, leader: str | None, statuses: Mapping[str, int] = STATUSES) -> Problem:
    """Build the problem document for an error. A `PeerError` keeps the peer's code and outcome."""
    code, retryable, outcome = error.code, error.retryable, error.outcome
    if isinstance(error, PeerError):
        code, retryable, outcome = error.peer_code, error.peer_retryable, error.peer_outcome
    details = {name: value for name, value in error.details.items() if name != "leader"}
    reported_leader = error.details.get("leader")
    return Problem(
        type=f"urn:skerry:problem:{code}",
        title=code.replace("-", " "),
        status=statuses.get(code, 503 if retryable else 400),
        detail=error.message,
        code=code,
        hint=error.hint,
        retryable=retryable,
        outcome=outcome,
        leader=reported_leader if isinstance(reported_leader, str) else leader,
        details=details,
    )


def problem_response(problem: Problem, headers: Mapping[str, str] | None = None) -> Response:
    """Encode a problem document as an HTTP response."""
    return Response(problem.status, msgspec.json.encode(problem, enc_hook=str), PROBLEM_TYPE, headers or {})


def refusal_response(error: SkerryError) -> Response:
    """Reject a WebSocket upgrade."""
    headers = {REFUSED_HEADER: error.code, _DETAIL_HEADER: quote(error.message), _HINT_HEADER: quote(error.hint)}
    return problem_response(problem_of(error, None), headers)


def refusal_of(error: DialRefused) -> tuple[str, str, str]:
    """Return the code, message and hint of a rejected upgrade."""
    code = error.header(REFUSED_HEADER) or f"http-{error.status}"
    return code, unquote(error.header(_DETAIL_HEADER)) or code, unquote(error.header(_HINT_HEADER))
