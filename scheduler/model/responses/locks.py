"""Responses about client sessions and their locks."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from scheduler.model.responses.base import PageResponse, Response


class SessionOpenedResponse(Response, frozen=True, kw_only=True):
    """A new session, which expires unless it is renewed within `ttl_ms`."""

    session: str
    ttl_ms: int
    index: int


class SessionRenewedResponse(Response, frozen=True, kw_only=True):
    """A session that lasts for `ttl_ms` from when the request was sent."""

    session: str
    ttl_ms: int


class SessionClosedResponse(Response, frozen=True, kw_only=True):
    """A session that was closed at the log index `index`."""

    session: str
    index: int


class AcquireResponse(Response, frozen=True, kw_only=True):
    """The result of a request for a lock. `token` is the fencing token if `state` is ``held``, and otherwise null."""

    lock: str
    state: str
    session: str
    token: str | None


class ReleaseResponse(Response, frozen=True, kw_only=True):
    """A session has released a lock or left its queue, as `state` says."""

    lock: str
    state: str
    session: str
    index: int


class LockSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A lock. A free lock has only `lock` and `state`.

    Attributes:
        client: The display name of the session that holds the lock.
        token: The fencing token, ``GENERATION:INDEX``.
        waiting: The number of sessions in the queue.
    """

    lock: str
    state: Literal["held", "free"]
    session: str | None = None
    client: str | None = None
    token: str | None = None
    since_ms: int | None = None
    waiting: int | None = None


class LockResponse(LockSummary, frozen=True, kw_only=True, omit_defaults=True, tag_field="v", tag=1):
    """A `LockSummary`, read at the log index `index`. `line` has the waiting sessions in order."""

    index: int
    line: list[str] | None = None


class LockList(PageResponse, frozen=True, kw_only=True):
    """The locks that are held, by name."""

    locks: list[LockSummary]
