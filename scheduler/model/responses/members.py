"""Responses about the Raft membership."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.responses.base import Response


class Member(Struct, frozen=True):
    """One member. Only the leader fills in `match_index`, `lag_entries` and `heard_ms`.

    Attributes:
        store: The ID of the member's log store, or "" until it has connected.
        role: leader, voter, learner, joining or leaving (during joint consensus), observer (a permanent learner) or
            awaited (never connected).
        address: The peer address.
        match_index: The last log index that it has stored durably.
        lag_entries: How many entries it is behind the leader.
        heard_ms: Time since its last response.
    """

    id: str
    store: str
    role: str
    address: str
    match_index: int | None = None
    lag_entries: int | None = None
    heard_ms: int | None = None


class MemberList(Response, frozen=True, kw_only=True):
    """The cluster's identity and members. `index` is the log index of this configuration."""

    cluster: str
    generation: int
    index: int
    leader: str | None
    members: tuple[Member, ...]


class MemberChangeResponse(Response, frozen=True, kw_only=True):
    """A replica that was added, promoted or removed at the log index `index`."""

    id: str
    index: int


class TransferResponse(Response, frozen=True, kw_only=True):
    """The new leader."""

    leader: str
