"""The endpoints of the autoscaler: traffic reports from gateways, and a job's autoscaling status."""

from __future__ import annotations

from ipaddress import IPv4Address

from cluster.auth import Permission
from cluster.errors import NotFound
from cluster.http.server import Call, Route
from scheduler.api.common import READ_S, WRITE_S, Services
from scheduler.api.endpoints.jobs import job_path
from scheduler.api.route_templates import WRITE_ERRORS, get, read_job, write
from scheduler.features.autoscaling.controller import Autoscaler
from scheduler.features.autoscaling.table import ScalingTable
from scheduler.model.commands import AddGateway, RemoveGateway
from scheduler.model.features.autoscaling import AutoscalingStatus
from scheduler.model.features.traffic import TrafficReport
from scheduler.model.responses.base import Response
from scheduler.model.responses.services import GatewayRemovedResponse
from scheduler.model.types import job_id


class AutoscalingHandlers:
    """Handlers for `/v1/traffic`, `/v1/gateways` and a job's `/autoscaling`."""

    def __init__(self, services: Services, autoscaler: Autoscaler) -> None:
        self._services = services
        self._autoscaler = autoscaler

    def routes(self) -> list[Route]:
        """Declare the routes."""
        return [
            read_job(
                "/v1/jobs/{namespace}/{name}/autoscaling",
                self.show,
                "Show a job's autoscaling.",
                returns=AutoscalingStatus,
            ),
            get(
                "/v1/traffic",
                self.report,
                "Report a gateway's traffic to the autoscaler.",
                method="POST",
                permissions=(Permission.TRAFFIC,),
                body=TrafficReport,
                errors=WRITE_ERRORS,
                returns=Response,
            ),
            write(
                "/v1/gateways/{gateway}/remove",
                self.forget,
                "Stop waiting for a gateway's traffic reports.",
                errors=(*WRITE_ERRORS, NotFound),
                returns=GatewayRemovedResponse,
            ),
        ]

    async def report(self, call: Call) -> Response:
        """Accept a gateway's report. Its first report registers the gateway, and its final one removes it."""
        services, report = self._services, call.body
        assert isinstance(report, TrafficReport), "the route declares its body"
        registration = AddGateway(report.gateway, _usable_address(call.request.remote))
        if not report.final and self._has_effect(registration):
            (await services.proposer.propose(registration, timeout_s=WRITE_S)).checked_result()
        await self._autoscaler.report(report)
        if report.final:
            await self._remove(report.gateway)
        return Response()

    def _has_effect(self, registration: AddGateway) -> bool:
        store = self._services.state.store
        known = store.feature(ScalingTable).gateways.get(registration.name)
        if known is None:
            return True
        return registration.address not in ("", known.address)

    async def forget(self, call: Call) -> GatewayRemovedResponse:
        """Stop waiting for the reports of a gateway that is gone."""
        name = call.path["gateway"]
        if not await self._remove(name):
            known = ", ".join(row.name for row in self._services.state.store.feature(ScalingTable).gateways)
            raise NotFound(f"there is no gateway {name[:128]}", hint=f"known gateways: {known or 'none'}")
        return GatewayRemovedResponse(gateway=name)

    async def _remove(self, name: str) -> bool:
        proposer = self._services.proposer
        await proposer.barrier(timeout_s=READ_S)
        if (row := self._services.state.store.feature(ScalingTable).gateways.get(name)) is not None:
            (await proposer.propose(RemoveGateway(name, row.index), timeout_s=WRITE_S)).checked_result()
        return row is not None

    async def show(self, call: Call) -> AutoscalingStatus:
        """Return a job's autoscaling status."""
        await self._services.read_barrier(call.query)
        key = job_id(*job_path(call))
        if (job := self._services.state.store.jobs.get(key)) is None:
            raise self._services.job_not_found(key)
        return await self._autoscaler.status(job)


def _usable_address(remote: str | None) -> str:
    """Return a client's address if it means the same machine to a node, or else ""."""
    try:
        address = IPv4Address(remote)
    except ValueError:
        return ""
    return "" if address.is_loopback else str(address)
