"""The data of available mode: provisional epochs, and the edits, attempts and decisions of a merge.

See ``scheduler/provisional/DESIGN.md``.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from scheduler.model.pins import NO_PINS, Pins
from scheduler.model.types import REPLICAS_MAX, Exit, Ipv4Address, PortNumber, ResolvedJob

PROVISIONAL_BASE: Final = 1 << 52
"""Forks number their commands from here. That is above every log index, and still exact as a JSON number."""
AVAILABLE_REPLICAS_MAX: Final = 1_000
"""The most replicas of an available job, so that its merge fits in one log entry."""

Action = Literal["submit", "scale", "stop"]
Decision = Literal["applied", "duplicate", "unchanged", "conflict", "rejected", "adopted", "evicted"]
Count = Annotated[int, Meta(ge=0, le=1 << 47)]
ProvisionalIndex = Annotated[int, Meta(ge=PROVISIONAL_BASE, le=1 << 62)]


def is_provisional(epoch: int) -> bool:
    """Return whether an attempt was placed without a quorum. Such an epoch is not ordered with committed ones."""
    return epoch >= PROVISIONAL_BASE


def origin_replica(origin: str) -> str:
    """Return the replica ID in an origin, which is ``replica/store ID``."""
    return origin.partition("/")[0]


class Edit(Struct, frozen=True, gc=False, array_like=True):
    """A submit, scale or stop that a replica accepted without a quorum."""

    index: ProvisionalIndex
    hlc: Annotated[int, Meta(ge=0, le=1 << 62)]
    """The replica's hybrid logical clock, which orders concurrent provisional edits."""
    time_ms: Count
    action: Action
    spec: ResolvedJob
    """The job's whole specification after the edit."""
    request_id: Annotated[str, Meta(max_length=262)]
    digest: Annotated[bytes, Meta(max_length=16)]
    """The digest of the request, by which a retry is recognised."""
    tokens: tuple[Annotated[str, Meta(max_length=64)], ...] = ()
    """The IDs of the issued tokens that authorised it, and the provisional edits that it builds on."""
    ready: Annotated[
        tuple[Annotated[int, Meta(ge=0, lt=REPLICAS_MAX)], ...], Meta(max_length=AVAILABLE_REPLICAS_MAX)
    ] = ()
    """The ordinals of the replicas that were ready after the edit. A merge that shrinks the job keeps them."""


class ProvisionalAttempt(Struct, frozen=True, gc=False, array_like=True):
    """The newest attempt of an allocation, which a fork placed."""

    ordinal: Annotated[int, Meta(ge=0, le=2 * REPLICAS_MAX)]
    epoch: ProvisionalIndex
    node: Annotated[str, Meta(max_length=253)]
    placed_ms: Count
    started_ms: Count = 0
    ready_ms: Count = 0
    host_ports: tuple[PortNumber, ...] = ()
    """The attempt's dynamic host ports."""
    wanted: bool = True
    """False if the fork has stopped or outdated it."""
    exit: Exit | None = None
    ended_ms: Count = 0
    failures: Count = 0
    """The allocation's failed attempts so far."""
    address: Ipv4Address = ""
    runtime_digest: Annotated[bytes, Meta(max_length=16)] = b""
    """The digest of the specification that it runs, if that is an earlier revision than the job's."""


class JobMerge(Struct, frozen=True, gc=False, array_like=True):
    """What a fork did to one job."""

    job: Annotated[str, Meta(max_length=253)]
    existed: bool
    """Whether the job existed when the fork was made."""
    edits: tuple[Edit, ...] = ()
    attempts: tuple[ProvisionalAttempt, ...] = ()
    runtime_digest: bytes = b""
    """The digest of the job's specification in the fork."""
    virtual_ip: Count = 0
    """The offset of the virtual IP of the job's service, or 0."""
    pins: Pins = NO_PINS
    """The pins of the wanted attempts. Some may have been set after the last edit."""


class MergeDecision(Struct, frozen=True, gc=False, array_like=True):
    """One entry of a job's merge history."""

    index: int
    """The log index of the merge."""
    time_ms: int
    replica: str
    """The replica that accepted the edit or placed the attempt."""
    subject: str
    """Such as ``submit (request 1f3a)`` or ``default/web.0 on a1``."""
    decision: Decision
    reason: str
    spec: ResolvedJob | None = None
    """The specification of an edit that was not applied."""
    request_id: str = ""
    """The request that made the edit."""
