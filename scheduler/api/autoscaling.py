"""The endpoints of the autoscaler: traffic reports from gateways, and a job's autoscaling status."""

from __future__ import annotations

from typing import Any

from cluster.http.server import Call
from scheduler.api.services import Services
from scheduler.model.autoscaling import AutoscalingStatus
from scheduler.model.types import job_id


class AutoscalingHandlers:
    """Handlers for `/v1/traffic` and a job's `/autoscaling`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def report(self, call: Call) -> dict[str, Any]:
        """Accept a gateway's report."""
        return {"v": 1}

    async def show(self, call: Call) -> AutoscalingStatus:
        """Return a job's autoscaling status."""
        await self._services.read_barrier(call.query)
        key = job_id(call.path["namespace"], call.path["name"])
        if (job := self._services.state.store.jobs.get(key)) is None:
            raise self._services.job_not_found(key)
        return AutoscalingStatus(job=key, enabled=False, replicas=job.replicas)
