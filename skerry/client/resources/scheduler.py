"""Select scheduling profiles and learned policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skerry.client.resources.resource import Resource


class Scheduler(Resource):
    """The methods of ``client.scheduler``."""

    async def get(self) -> dict[str, Any]:
        """Get the selected and the available scheduling profiles: ``{profile, namespaces, profiles, learned}``."""
        return await self._transport.call("GET", "/v1/scheduler")

    async def set_profile(self, profile: str | None, namespace: str | None = None) -> dict[str, Any]:
        """Set the scheduling profile of a namespace, or of the cluster. A `profile` of None resets it."""
        return await self._transport.call("POST", "/v1/scheduler", {"profile": profile, "namespace": namespace})

    async def deploy_policy(
        self, model: Mapping[str, Any], *, pool: str = "default", interval_seconds: int | None = None
    ) -> dict[str, Any]:
        """Run a model from ``skerry policy train`` in shadow mode. `get` returns its decisions."""
        body = {"model": dict(model), "pool": pool, "interval_seconds": interval_seconds}
        return await self._transport.call("POST", "/v1/scheduler/policy", body)

    async def set_policy_mode(self, mode: str) -> dict[str, Any]:
        """Make the learned policy ``active``, return it to ``shadow`` mode, or remove it with ``off``."""
        return await self._transport.call("POST", "/v1/scheduler/policy/mode", {"mode": mode})
