"""Export the catalog for Traefik's HTTP provider and for Prometheus' HTTP service discovery.

These formats have no pages. A large export is therefore built from a copy of the catalog, in a thread.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import islice
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import fields, replace

from cluster.errors import Forbidden
from cluster.http.server import Call
from scheduler.api.common import Services
from scheduler.api.heavy_reads import Turns, encode_in_thread
from scheduler.api.security.access import check_serves_routes
from scheduler.model.limits import EXPORT_TARGETS_MAX
from scheduler.model.networking.catalog import Catalog, Endpoint, Service, ServicePort
from scheduler.model.networking.routes import Backend, Match, RouteSpec
from scheduler.model.responses.catalog import (
    CatalogResponse,
    PrometheusTargetGroup,
    TraefikConfig,
    TraefikHttp,
    TraefikLoadBalancer,
    TraefikRouter,
    TraefikServer,
    TraefikService,
    TraefikShare,
    TraefikWeighted,
)
from scheduler.model.types import PortMapping, job_id

CHUNK_ENTRIES = 500
"""Entries to encode at a time. A catalog with no more than this many needs no thread."""
EXPORTS_PER_TENANT_MAX = 16
EXPORT_WAIT_S = 10.0
Includes = Callable[[str], bool]
"""Returns whether to export a namespace."""


class ExportHandlers:
    """Handlers for `/v1/catalog/traefik` and `/v1/catalog/prometheus`."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._turns = Turns("exports", slots=1, per_tenant_max=EXPORTS_PER_TENANT_MAX, wait_s=EXPORT_WAIT_S)
        """For tenants, who cannot be charged for a thread's time. The other thread stays free for the gateways."""

    async def traefik(self, call: Call) -> bytes:
        """Return the routes and services as Traefik's dynamic configuration."""

        def build(catalog: Catalog, includes: Includes) -> TraefikConfig:
            # Of a route's sensitive values, only those of its match are exported.
            matching = (route for route in catalog.routes.values() if route.match.headers and includes(route.namespace))
            check_serves_routes(call.caller, matching)
            return traefik_config(catalog, includes)

        return await self._export(call, build)

    async def prometheus(self, call: Call) -> bytes:
        """Return the endpoints as Prometheus target groups."""
        return await self._export(call, prometheus_targets)

    async def _export(self, call: Call, build: Callable[[Catalog, Includes], Any]) -> bytes:
        def includes(name: str) -> bool:
            return call.caller.sees(name) and call.query.namespace in ("", name)

        await self._services.read_barrier(call.query)
        async with self._turns.take(call) if call.caller.namespaces else nullcontext():
            await self._services.catalog.refresh()
            catalog = self._services.catalog.feed.catalog
            if call.caller.namespaces and (count := _count_targets(catalog, includes)) > EXPORT_TARGETS_MAX:
                raise Forbidden(
                    f"the export would have {count} targets, and this token may export {EXPORT_TARGETS_MAX}",
                    hint="use a token that is not limited to namespaces, or remove services and routes",
                )
            return await export(catalog, lambda catalog: build(catalog, includes))


async def export(catalog: Catalog, build: Callable[[Catalog], Any]) -> bytes:
    """Return the JSON of the document that `build` makes of the catalog as it is now."""
    if _is_small(catalog):
        return b"".join(_encoded(build(catalog)))
    copy = catalog.copy()
    return await encode_in_thread(lambda: b"".join(_encoded(build(copy))))


def _is_small(catalog: Catalog) -> bool:
    """Return whether any export of the catalog has few entries."""
    sizes = [len(catalog.services), len(catalog.routes), len(catalog.nodes), len(catalog.policies), len(catalog.jobs)]
    if sum(sizes) + sum(map(len, catalog.endpoints.values())) > CHUNK_ENTRIES:
        return False
    return _count_targets(catalog, lambda _: True) <= CHUNK_ENTRIES


def _count_targets(catalog: Catalog, includes: Includes) -> int:
    """Estimate the size of an export, which repeats an endpoint for every service port and route that leads to it."""
    services = [service for service in catalog.services.values() if includes(service.namespace)]
    endpoints = {
        service.id: sum(len(catalog.endpoints.get(job, ())) or 1 for job in service.jobs) for service in services
    }
    backends = (
        job_id(route.namespace, backend.service) for route in catalog.routes.values() for backend in route.backends
    )
    return sum(len(service.ports) * endpoints[service.id] for service in services) + sum(
        endpoints.get(name, 0) for name in backends
    )


def _encoded(value: Any) -> Iterator[bytes]:
    """Yield a value's JSON in pieces, because the encoder holds the GIL. An iterator becomes an array."""
    if isinstance(value, CatalogResponse | TraefikConfig | TraefikHttp):  # the structs that grow with the catalog
        yield from _encoded(_top_level(value))
    elif isinstance(value, dict):
        yield b"{"
        for number, (key, field_value) in enumerate(value.items()):
            yield b"," * bool(number) + msgspec.json.encode(key) + b":"
            yield from _encoded(field_value)
        yield b"}"
    elif isinstance(value, list | tuple | Iterator):
        items, separator = iter(value), b""
        yield b"["
        while chunk := list(islice(items, CHUNK_ENTRIES)):
            yield separator + msgspec.json.encode(chunk)[1:-1]
            separator = b","
        yield b"]"
    else:
        yield msgspec.json.encode(value)


def _top_level(document: Struct) -> dict[str, object]:
    """Return the keys and values that the encoder would write for a struct that omits its defaults."""
    config = document.__struct_config__
    tag = {config.tag_field: config.tag} if config.tag_field else {}
    values = ((field, getattr(document, field.name)) for field in fields(document))
    return {**tag, **{field.encode_name: value for field, value in values if value is not field.default}}


def traefik_config(catalog: Catalog, includes: Includes) -> TraefikConfig:
    """Build a dynamic configuration for Traefik 3, with the matches and weights of the routes.

    Each TCP port of a service also becomes the Traefik service ``NAMESPACE_NAME_PORT``, for hand-written routers.
    """
    services = {
        f"{service.namespace}_{service.name}_{port.port}": _load_balancer(_service_targets(catalog, service, port))
        for _, service in sorted(catalog.services.items())
        for port in service.ports
        if includes(service.namespace) and port.protocol == "TCP"
    }
    routes = [route for route in catalog.routes.values() if includes(route.namespace)]
    for route in routes:
        services |= _route_services(catalog, route)
    # Traefik prefers the longest rule, so give each host of a route its own router with an explicit priority.
    hosts = [(route, number, host) for route in routes for number, host in enumerate(route.match.hosts or ("",))]
    hosts.sort(key=lambda entry: (*_precedence(entry[0].match, entry[2]), entry[0].id))
    routers = {
        f"{_name(route)}_{number}": TraefikRouter(
            rule=_rule(route.match, host), service=_name(route), priority=priority
        )
        for priority, (route, number, host) in enumerate(reversed(hosts), start=1)
    }
    if not services:
        return TraefikConfig()
    return TraefikConfig(http=TraefikHttp(routers=routers or None, services=services))


def _name(route: RouteSpec) -> str:
    return f"{route.namespace}_{route.name}_route"


def _service_targets(catalog: Catalog, service: Service, port: ServicePort) -> list[tuple[Endpoint, PortMapping]]:
    targets = catalog.backends(service, port)
    has_ready = any(endpoint.ready for endpoint, _ in targets)
    return targets if has_ready else catalog.backends(service, port, fallback=True)


def _route_targets(catalog: Catalog, route: RouteSpec) -> list[list[tuple[Endpoint, PortMapping]]]:
    """Return the endpoints of each of a route's backends, as Skerry's gateway chooses them."""

    def find(backend: Backend, *, fallback: bool) -> list[tuple[Endpoint, PortMapping]]:
        targets = catalog.targets(route.namespace, backend, fallback=fallback)
        if not targets and backend.revision == "canary":
            targets = catalog.targets(route.namespace, replace(backend, revision="stable"), fallback=fallback)
        return targets if backend.weight else []

    published = [find(backend, fallback=False) for backend in route.backends]
    if any(endpoint.ready for targets in published for endpoint, _ in targets):
        return published
    return [find(backend, fallback=True) for backend in route.backends]


def _route_services(catalog: Catalog, route: RouteSpec) -> dict[str, TraefikService]:
    """Return a route's weighted service and its parts. A backend without endpoints gets no share.

    Traefik cannot run a route's filter. Such a route gets no servers, so that its requests cannot bypass the filter.
    """
    services, shares = {}, []
    for number, (backend, targets) in enumerate(zip(route.backends, _route_targets(catalog, route), strict=True)):
        if targets and route.filter is None:
            services[f"{_name(route)}_{number}"] = _load_balancer(targets)
            shares.append(TraefikShare(name=f"{_name(route)}_{number}", weight=backend.weight))
    whole = TraefikService(weighted=TraefikWeighted(services=shares)) if shares else _load_balancer([])
    return services | {_name(route): whole}


def _load_balancer(targets: list[tuple[Endpoint, PortMapping]]) -> TraefikService:
    servers = [TraefikServer(url=f"http://{_address(*target)}") for target in targets]
    return TraefikService(load_balancer=TraefikLoadBalancer(pass_host_header=True, servers=servers or None))


def _precedence(match: Match, host: str) -> tuple[int, ...]:
    """Return a sort key with the order that `Match` documents, the winner first."""
    is_exact = bool(host) and not host.startswith("*")
    return not is_exact, -len(host), match.path_type != "exact", -len(match.path.rstrip("/")), -len(match.headers)


def _rule(match: Match, host: str) -> str:
    def matcher(name: str, *arguments: str) -> str:
        return f"{name}({', '.join(map(json.dumps, arguments))})"  # Go reads JSON's ASCII strings

    prefix = match.path.rstrip("/")
    if match.path_type == "exact":
        parts = [matcher("Path", match.path)]
    else:
        below = matcher("PathPrefix", f"{prefix}/")
        parts = [f"({matcher('Path', prefix)} || {below})" if prefix else below]
    if host.startswith("*"):
        parts.append(matcher("HostRegexp", f"(?i)^.+{re.escape(host[1:])}$"))
    elif host:
        parts.append(matcher("Host", host))
    return " && ".join([*parts, *(matcher("Header", *header) for header in match.headers.items())])


def prometheus_targets(catalog: Catalog, includes: Includes) -> Iterator[PrometheusTargetGroup]:
    """Yield one target for each TCP port of each service's endpoints, including those that are not ready."""
    return (
        PrometheusTargetGroup(
            targets=[_address(endpoint, target)],
            labels={
                "__meta_skerry_namespace": service.namespace,
                "__meta_skerry_service": service.name,
                "__meta_skerry_job": job.partition("/")[2],
                "__meta_skerry_allocation": endpoint.allocation,
                "__meta_skerry_node": endpoint.node,
                "__meta_skerry_port_name": port.name,
                "__meta_skerry_port_number": str(port.port),
                "__meta_skerry_ready": str(endpoint.ready).lower(),
                "__meta_skerry_last_known": str(endpoint.last_known).lower(),
                "__meta_skerry_canary": str(endpoint.canary).lower(),
            },
        )
        for _, service in sorted(catalog.services.items())
        if includes(service.namespace)
        for job in service.jobs
        for endpoint in filter(service.includes, catalog.of_job(job))
        for port in service.ports
        if port.protocol == "TCP" and (target := port.target(endpoint.ports)) is not None
    )


def _address(endpoint: Endpoint, port: PortMapping) -> str:
    host = endpoint.node_address
    return f"[{host}]:{port.host_port}" if ":" in host else f"{host}:{port.host_port}"
