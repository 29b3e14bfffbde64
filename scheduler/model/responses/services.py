"""Responses about services, HTTP routes, network policies and gateways."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.networking.catalog import NetworkPolicySpec
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.responses.base import PageResponse, Response, WriteResponse
from scheduler.model.types import PortMapping


class ServicePortSummary(Struct, omit_defaults=True, rename="camel", frozen=True, kw_only=True):
    """A `ServicePort` that always states its protocol."""

    protocol: str
    name: str = ""
    port: int
    target_port: int | str | None = None
    node_port: int | None = None


class ServiceSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service.

    Attributes:
        service: ``namespace/name``.
        address: The virtual IP, or null if the service is headless.
        selector: Null for a job's own service.
        allocation_index: The index of the only allocation of each job that the service uses, if it is limited to one.
        jobs: The first of the selected jobs. `jobs_omitted` counts the others.
        total: The number of endpoints, of which `ready` are ready.
    """

    service: str
    address: str | None
    ports: list[ServicePortSummary]
    selector: dict[str, str] | None
    allocation_index: int | None = None
    jobs: list[str]
    jobs_omitted: int = 0
    ready: int
    total: int


class ServiceEndpoint(Struct, frozen=True, kw_only=True):
    """An allocation that serves a service.

    Attributes:
        name: Its DNS name within the namespace.
        last_known: It was ready when its node was lost. It gets traffic while no endpoint is ready.
        on_all_addresses: Its node has no bridge network, and so cannot limit its ports to `node_address`.
    """

    allocation: str
    name: str
    address: str
    node: str
    node_address: str
    ready: bool
    terminating: bool
    last_known: bool = False
    on_all_addresses: bool = False
    ports: list[PortMapping]


class ServiceResponse(ServiceSummary, frozen=True, kw_only=True, omit_defaults=True, tag_field="v", tag=1):
    """A `ServiceSummary` with one page of its endpoints, and warnings about jobs that it selects but cannot reach."""

    index: int
    warnings: list[str]
    endpoints: list[ServiceEndpoint]
    next_token: str = ""


class ServiceList(PageResponse, frozen=True, kw_only=True):
    """Services by name."""

    services: list[ServiceSummary]


class ServiceWriteResponse(WriteResponse, frozen=True, kw_only=True):
    """A change to a selector service."""

    service: str


class BackendSummary(Struct, frozen=True, kw_only=True):
    """A backend of a route, with its share of the requests and its number of ready endpoints."""

    service: str
    port: int | str | None
    revision: str | None
    percent: float
    ready: int


class RouteSummary(Struct, frozen=True, kw_only=True):
    """An HTTP route. Sensitive values in `spec` are hidden from callers who may not see them."""

    route: str
    spec: RouteSpec
    backends: list[BackendSummary]
    warnings: list[str]


class RouteResponse(RouteSummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A `RouteSummary`, read at the log index `index`."""

    index: int


class RouteList(PageResponse, frozen=True, kw_only=True):
    """HTTP routes by name."""

    routes: list[RouteSummary]


class RouteWriteResponse(WriteResponse, frozen=True, kw_only=True, omit_defaults=True):
    """A change to an HTTP route. A removal has no `warnings`."""

    route: str
    warnings: list[str] | None = None


class NetworkPolicySummary(Struct, frozen=True, kw_only=True):
    """A network policy. `policy` is ``namespace/name``."""

    policy: str
    spec: NetworkPolicySpec


class NetworkPolicyResponse(NetworkPolicySummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A `NetworkPolicySummary`, read at the log index `index`."""

    index: int


class NetworkPolicyList(PageResponse, frozen=True, kw_only=True):
    """Network policies by name."""

    policies: list[NetworkPolicySummary]


class NetworkPolicyWriteResponse(WriteResponse, frozen=True, kw_only=True):
    """A change to a network policy."""

    policy: str


class GatewayRemovedResponse(Response, frozen=True, kw_only=True):
    """The gateway whose traffic reports are no longer awaited."""

    gateway: str
