"""Scheduler profile endpoints: show and set the profile of the cluster or of a namespace."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Meta, Struct

from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.common import Services
from scheduler.engine.profiles import FRAGMENTATION, SPREAD, profile_name
from scheduler.errors import JobFileError
from scheduler.model.commands import SetProfile
from scheduler.model.responses.profiles import ProfileWriteResponse, SchedulerResponse
from scheduler.model.types import Name, ResolvedJob


class SetProfileRequest(Struct, forbid_unknown_fields=True):
    """Request to set a scheduler profile."""

    profile: Annotated[str, Meta(max_length=63)] | None = None
    """None removes the setting."""
    namespace: Name | None = None
    """None sets the cluster-wide default."""


class ProfileHandlers:
    """Handlers for `/v1/scheduler`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> SchedulerResponse:
        """Show the cluster's profile, the namespace overrides and the available profiles."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        chosen = dict(sorted(state.store.profiles.selected.items()))
        gpu_batch_profile = profile_name(chosen, "", "", FRAGMENTATION)
        profile = chosen.pop("", SPREAD.name)
        known = sorted(state.profiles)
        of_features: dict[str, Any] = {}
        for feature in state.store.features:
            of_features |= feature.describe_scheduler()
        return SchedulerResponse(
            index=state.index,
            profile=profile,
            gpu_batch_profile=gpu_batch_profile,
            namespaces=chosen,
            profiles=known,
            **of_features,
        )

    async def choose(self, call: Call) -> ProfileWriteResponse:
        """Set or clear a profile. Running allocations are not moved."""
        body: SetProfileRequest = call.body
        if body.profile is not None and (hint := unknown_profile_hint(body.profile, self._services.state.profiles)):
            raise BadRequest(f"there is no profile {body.profile}", hint=hint)
        command = SetProfile(body.namespace or "", body.profile or "", self._services.wall_ms())
        return ProfileWriteResponse(namespace=body.namespace, **await self._services.write(command))


def unknown_profile_hint(profile: str, known: Mapping[str, object]) -> str:
    """Return a hint that lists the known profiles if `profile` is not one of them, otherwise ""."""
    return "" if profile in known else f"use one of {', '.join(sorted(known))}"


def check_profile(job: ResolvedJob, known: Mapping[str, object]) -> None:
    """Reject a job that names an unknown profile."""
    if job.profile and (hint := unknown_profile_hint(job.profile, known)):
        raise JobFileError(f"schedulerName: there is no profile {job.profile}", hint=hint, field="schedulerName")
