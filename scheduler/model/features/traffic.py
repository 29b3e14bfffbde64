"""The gateways' reports to the autoscaler. They are kept in the leader's memory and never enter the Raft log.

A gateway sends a `TrafficReport` about once a second, **even when it is idle**: a service that a report does not list
had no traffic at that gateway, whereas a gateway that does not report has unknown traffic, which prevents scale-downs.
It also reports at once when it queues a request for a service that has no ready endpoint, to wake that service.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

REPORT_INTERVAL_S: Final = 1.0
SERVICES_MAX: Final = 4096
"""Maximum services in one report."""

GatewayName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][-A-Za-z0-9_.:]*$(?!\n)", max_length=128)]
_Count = Annotated[int, Meta(ge=0, le=10**9)]


class ServiceTraffic(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One service's traffic at one gateway during a report's interval."""

    service: Annotated[str, Meta(max_length=127)]
    """``namespace/name``."""
    requests: _Count = 0
    """Requests that arrived, including queued and shed requests, but not retries."""
    errors: _Count = 0
    """Requests that ended with a 5xx status."""
    concurrency: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """The mean number of requests in flight at the service's endpoints, including open WebSockets."""
    queued: _Count = 0
    """Requests that wait in the gateway for an endpoint at the end of the interval."""


class TrafficReport(Struct, frozen=True, kw_only=True):
    """A gateway's traffic since it built its previous report. A report that could not be delivered is dropped."""

    gateway: GatewayName
    """Unique in the cluster, and the same after a restart: the cluster waits for the reports of every known name."""
    interval_ms: Annotated[int, Meta(ge=1, le=3_600_000)]
    """The time that the report covers."""
    services: Annotated[tuple[ServiceTraffic, ...], Meta(max_length=SERVICES_MAX)] = ()
    """The services that had traffic."""
    final: bool = False
    """The gateway has shut down, so the cluster stops waiting for its reports."""
