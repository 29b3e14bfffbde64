"""The service catalog, and its exports for Traefik and Prometheus."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.networking.catalog import CatalogUpdate, Endpoint, JobEntry, Policy, Service
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.responses.base import Response


class CatalogNode(Struct, frozen=True, kw_only=True):
    """A node of the workload network."""

    address: str
    subnet: str


class CatalogResponse(Response, frozen=True, kw_only=True, omit_defaults=True):
    """The whole catalog, or the part that gateways need.

    Attributes:
        generation: The cluster's generation, which every restore increments.
        provisional: Whether a replica without a quorum answered. The catalog then includes the changes of its fork.
        index: Pass it in the next request to wait for a change.
        committed_index, overlay: Only if `provisional`: the replica's committed log index, and the fork's changes.
        service_range: The range of the services' virtual IPs.
    """

    generation: int
    provisional: bool
    index: int
    committed_index: int | None = None
    overlay: CatalogUpdate | None = None
    service_range: str
    network: ClusterNetwork | None
    services: tuple[Service, ...]
    endpoints: tuple[Endpoint, ...]
    policies: tuple[Policy, ...]
    jobs: tuple[JobEntry, ...]
    nodes: dict[str, CatalogNode]
    routes: dict[str, RouteSpec]


class TraefikRouter(Struct, frozen=True, kw_only=True):
    """Sends the requests that match `rule` to `service`. The highest priority wins."""

    rule: str
    service: str
    priority: int


class TraefikServer(Struct, frozen=True, kw_only=True):
    """An endpoint."""

    url: str


class TraefikLoadBalancer(Struct, rename="camel", frozen=True, kw_only=True, omit_defaults=True):
    """The endpoints of a service."""

    pass_host_header: bool
    servers: list[TraefikServer] | None = None


class TraefikShare(Struct, frozen=True, kw_only=True):
    """The weight of the service `name`."""

    name: str
    weight: int


class TraefikWeighted(Struct, frozen=True, kw_only=True):
    """Splits requests between services."""

    services: list[TraefikShare]


class TraefikService(Struct, rename="camel", frozen=True, kw_only=True, omit_defaults=True):
    """Either a load balancer or a weighted split."""

    load_balancer: TraefikLoadBalancer | None = None
    weighted: TraefikWeighted | None = None


class TraefikHttp(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """HTTP routers and services by name."""

    routers: dict[str, TraefikRouter] | None = None
    services: dict[str, TraefikService] | None = None


class TraefikConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A dynamic configuration for Traefik 3. Empty sections are absent, because Traefik rejects them."""

    http: TraefikHttp | None = None


class PrometheusTargetGroup(Struct, frozen=True, kw_only=True):
    """One port of one endpoint, for Prometheus' HTTP service discovery."""

    targets: list[str]
    labels: dict[str, str]
