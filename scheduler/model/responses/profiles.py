"""Responses about scheduler profiles and the learned policy."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from scheduler.model.features.learning import Mode, PolicyDecision
from scheduler.model.responses.base import Response, WriteResponse


class LearnedPolicySummary(Struct, frozen=True, kw_only=True):
    """The learned policy without its model. Its decisions are listed newest first."""

    kind: Literal["q-table", "network"]
    mode: Mode
    pool: str
    interval_seconds: int
    decisions: tuple[PolicyDecision, ...]


class SchedulerResponse(Response, frozen=True, kw_only=True):
    """The scheduler's settings.

    Attributes:
        profile: The cluster's profile.
        gpu_batch_profile: The one for batch jobs that compete for GPUs. It differs only while none is selected.
        namespaces: The profiles of the namespaces that have their own.
        profiles: The profiles that can be selected.
    """

    index: int
    profile: str
    gpu_batch_profile: str
    namespaces: dict[str, str]
    profiles: list[str]
    learned: LearnedPolicySummary | None


class ProfileWriteResponse(WriteResponse, frozen=True, kw_only=True):
    """A change to the profile of a namespace, or of the cluster if `namespace` is null."""

    namespace: str | None
