"""Select scheduling profiles and learned policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.serialization.encoding import if_set, unless
from scheduler.model.responses.base import WriteResponse
from scheduler.model.responses.profiles import ProfileWriteResponse, SchedulerResponse
from skerry.client.resources.resource import Resource


class Scheduler(Resource):
    """The methods of ``client.scheduler``."""

    async def get(self) -> SchedulerResponse:
        """Get the selected and the available scheduling profiles."""
        return await self._transport.call("GET", "/v1/scheduler", returns=SchedulerResponse)

    async def set_profile(self, profile: str | None, namespace: str | None = None) -> ProfileWriteResponse:
        """Set the scheduling profile of a namespace, or of the cluster. A `profile` of None resets it."""
        return await self._transport.call(
            "POST", "/v1/scheduler", unless(None, profile=profile, namespace=namespace), returns=ProfileWriteResponse
        )

    async def deploy_policy(
        self, model: Mapping[str, Any], *, pool: str = "default", interval_seconds: int | None = None
    ) -> WriteResponse:
        """Run a model from ``skerry policy train`` in shadow mode. `get` returns its decisions."""
        body = {"model": dict(model), **unless("default", pool=pool), **if_set(interval_seconds=interval_seconds)}
        return await self._transport.call("POST", "/v1/scheduler/policy", body, returns=WriteResponse)

    async def set_policy_mode(self, mode: str) -> WriteResponse:
        """Make the learned policy ``active``, return it to ``shadow`` mode, or remove it with ``off``."""
        return await self._transport.call("POST", "/v1/scheduler/policy/mode", {"mode": mode}, returns=WriteResponse)
