"""Report the traffic of gateways to the autoscaler."""

from __future__ import annotations

from urllib.parse import quote

from cluster.serialization.encoding import without_defaults
from scheduler.model.features.traffic import TrafficReport
from scheduler.model.responses.base import Response
from scheduler.model.responses.services import GatewayRemovedResponse
from skerry.client.resources.resource import Resource
from skerry.errors import ApiError


class Gateways(Resource):
    """The methods of ``client.gateways``."""

    async def report_traffic(self, report: TrafficReport, *, timeout_s: float = 3.0) -> Response:
        """Send a gateway's report to the autoscaler. Needs the scope ``read`` and the permission ``traffic``."""
        return await self._transport.call(
            "POST", "/v1/traffic", without_defaults(report), timeout_s=timeout_s, returns=Response
        )

    async def forget(self, name: str) -> GatewayRemovedResponse:
        """Stop waiting for the traffic reports of a gateway that is gone. It is added again if it reports."""
        try:
            return await self._transport.call(
                "POST", f"/v1/gateways/{quote(name, safe='')}/remove", {}, returns=GatewayRemovedResponse
            )
        except ApiError as error:
            if error.status == 404 and error.repeated:
                return GatewayRemovedResponse(gateway=name)  # an earlier attempt succeeded, but its response was lost
            raise
