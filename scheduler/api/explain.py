from __future__ import annotations

from typing import Any

from cluster.http import Call
from scheduler.api.jobs import job_path
from scheduler.api.services import Services, session_holders, disconnected_nodes
from scheduler.errors import JobError
from scheduler.explain import explain, reason_only
from scheduler.model import job_id


class ExplainHandler:
    """Handler for `/v1/explain`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> dict[str, Any]:
        """Explain a job's placement, or why it is pending. Nodes without a session count as disconnected."""
        await self._services.read_barrier(call.query)
        sessions = session_holders(await self._services.replica_statuses())
        state = self._services.state
        key = job_id(*job_path(call))
        try:
            found = explain(state, key, self._services.wall_ms(), disconnected_nodes(state, sessions))
        except JobError as error:
            found = reason_only(state, *await self._services.quarantine(error, key))
        if found is None:
            raise self._services.job_not_found(key)
        return {"v": 1, "index": state.index, **found}
