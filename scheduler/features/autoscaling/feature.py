"""Connect autoscaling to a replica."""

from __future__ import annotations

from typing import ClassVar

from msgspec.structs import replace

from cluster.http.server import Route
from cluster.telemetry.metrics import Metrics
from scheduler.api.common import Services
from scheduler.features.autoscaling.controller import Autoscaler
from scheduler.features.autoscaling.metrics import autoscaler_metrics
from scheduler.features.autoscaling.routes import AutoscalingHandlers
from scheduler.features.autoscaling.table import ScalingTable
from scheduler.features.feature import Feature, ReplicaParts
from scheduler.model.responses.explain import Explanation
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


class Autoscaling(Feature):
    """The autoscaler."""

    statuses: ClassVar = {"too-many-gateways": 429}

    def __init__(self, replica: ReplicaParts) -> None:
        self.controller = self._autoscaler = Autoscaler(replica)

    @staticmethod
    def create_state(store: StateStore) -> ScalingTable:
        """Create the table of autoscaled jobs, decisions and gateways."""
        return ScalingTable()

    async def complete_explanation(self, job: JobRecord, explanation: Explanation) -> Explanation:
        """Add the job's autoscaling status, without the time series."""
        if job.spec.autoscaling is None:
            return explanation
        status = await self._autoscaler.status(job)
        forecast = status.forecast and replace(status.forecast, history=())
        return replace(explanation, autoscaling=replace(status, series=(), forecast=forecast))

    def routes(self, services: Services) -> list[Route]:
        """Return the routes for gateways and for a job's status."""
        return AutoscalingHandlers(services, self._autoscaler).routes()

    def add_metrics(self, metrics: Metrics) -> None:
        """Export the decisions, and the readings of each job."""
        metrics.read_many(lambda: autoscaler_metrics(self._autoscaler))
