"""Responses about migrations."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.migration import Phase
from scheduler.model.responses.base import Response


class MigrationSummary(Struct, frozen=True, kw_only=True):
    """The migration of one allocation.

    Attributes:
        id: The log index at which it began.
        method: ``restart``, ``stop-start`` or a driver's live method. It is "" until the source has reported.
        live: Whether the workload keeps its memory. If not, `note` says why.
        error: Why it failed, or "".
        ended_ms: 0 while it is in progress.
    """

    id: int
    allocation: str
    source_epoch: int
    source: str
    destination: str
    reason: str
    live_only: bool
    began_ms: int
    deadline_ms: int
    phase: Phase
    method: str
    note: str
    error: str
    size_bytes: int
    downtime_ms: int
    ended_ms: int
    live: bool


class MigrationList(Response, frozen=True, kw_only=True):
    """Recent migrations, newest first. `progress` says what the newest one waits for, or is ""."""

    index: int
    migrations: list[MigrationSummary]
    progress: str


class MigrationBegunResponse(Response, frozen=True, kw_only=True):
    """The migration `id` has begun."""

    index: int
    id: int
