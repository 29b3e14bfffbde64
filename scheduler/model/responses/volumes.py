"""Responses about local volumes."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.responses.base import PageResponse, WriteResponse
from scheduler.model.volumes import VolumeState


class VolumeUser(Struct, frozen=True, kw_only=True):
    """An allocation that mounts a volume."""

    allocation: str
    writes: bool


class VolumeSummary(Struct, frozen=True, kw_only=True):
    """A local volume. `created_ms` is 0 for a volume that only its node knows."""

    namespace: str
    name: str
    node: str
    state: VolumeState
    created_ms: int
    users: list[VolumeUser]


class VolumeList(PageResponse, frozen=True, kw_only=True):
    """Local volumes by name."""

    volumes: list[VolumeSummary]


class VolumeWriteResponse(WriteResponse, frozen=True, kw_only=True):
    """A volume that was removed or adopted."""

    namespace: str
    name: str
