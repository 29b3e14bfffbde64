"""Service discovery endpoints: manage services, routes and network policies, and watch the catalog."""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import asdict

from cluster.auth import Permission
from cluster.errors import BadRequest, NoQuorum
from cluster.http.server import Call
from scheduler.api.common import ReadQuery, Services, read_page, visible
from scheduler.api.endpoints.exports import export
from scheduler.api.security.access import check_serves_routes, shown_route
from scheduler.errors import NetworkPolicyNotFound, RouteNotFound, ServiceNotFound
from scheduler.jobspec.network import resolve_network_policy
from scheduler.jobspec.routes import parse_route
from scheduler.model.commands import (
    PutNetworkPolicy,
    PutRoute,
    PutService,
    RemoveNetworkPolicy,
    RemoveRoute,
    RemoveService,
)
from scheduler.model.networking.catalog import SERVICE_RANGE, Catalog, CatalogUpdate, NetworkPolicySpec, ServiceSpec
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.provisional import PROVISIONAL_BASE, is_provisional
from scheduler.model.responses.catalog import CatalogNode, CatalogResponse
from scheduler.model.responses.services import (
    BackendSummary,
    NetworkPolicyList,
    NetworkPolicyResponse,
    NetworkPolicySummary,
    NetworkPolicyWriteResponse,
    RouteList,
    RouteResponse,
    RouteSummary,
    RouteWriteResponse,
    ServiceEndpoint,
    ServiceList,
    ServiceResponse,
    ServiceSummary,
    ServiceWriteResponse,
)
from scheduler.model.types import Name, job_id
from scheduler.provisional.catalog import ForkFeed
from scheduler.state.catalog.feed import CatalogFeed, describe_endpoint

WAIT_MS_MAX = 30_000
POLL_S = 0.05
IDLE_POLL_S = 0.5
"""How soon a blocking query notices that a fork has begun. Committed changes wake it."""
JOBS_PER_COST = 10
"""This many selected jobs double the work of describing a service or route."""


class CatalogQuery(ReadQuery, frozen=True):
    """A blocking query: wait up to `wait_ms` for a catalog with a higher index than `index`."""

    index: Annotated[int, Meta(ge=0)] = 0
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)] = 0
    prefer_quorum: bool = False
    """Fail with `no-quorum` instead of answering from a fork, so that another replica can be tried."""
    routed: Annotated[bool, Meta(description="Only the routes, their services and those services' endpoints.")] = False


class NamespaceQuery(ReadQuery, frozen=True):
    """Optionally limits an export to one namespace."""

    namespace: Annotated[str, Meta(max_length=63)] = ""


class CatalogHandlers:
    """Handlers for `/v1/services` and `/v1/catalog`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> ServiceList:
        """List services by name."""
        await self._services.read_barrier(call.query)
        await self._services.catalog.refresh()
        feed = self._services.catalog.feed
        index, services = self._services.state.index, feed.catalog.services

        def describe(name: str) -> ServiceSummary | None:
            return feed.summary(services[name]) if name in services else None

        def cost(name: str) -> int:
            return 1 + len(services[name].jobs) // JOBS_PER_COST if name in services else 1

        page = await read_page(call.query, "services", visible(call, services), describe, cost)
        return ServiceList(index=index, services=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> ServiceResponse:
        """Show a service and one page of its endpoints."""
        name, feed = job_id(*_path(call)), self._services.catalog.feed
        await self._services.read_barrier(call.query)
        await self._services.catalog.refresh()
        if (service := feed.catalog.services.get(name)) is None:
            hint = "see `skerry service ls`; a job is a service only while it has ports and is not stopped"
            raise ServiceNotFound(f"there is no service {name}", hint=hint, service=name)
        index, endpoints = self._services.state.index, feed.catalog.endpoints
        summary, warnings = feed.summary(service), feed.warnings(service)

        def describe(key: str) -> ServiceEndpoint | None:
            job, _, allocation, epoch = key.split(" ")
            endpoint = endpoints.get(job, {}).get((allocation, int(epoch)))
            return None if endpoint is None else describe_endpoint(self._services.state.store, service, endpoint)

        keys = (  # the length puts web.2 before web.10
            f"{job} {len(allocation):03} {allocation} {epoch:020}"
            for job in service.jobs
            for allocation, epoch in list(endpoints.get(job, ()))
        )
        await asyncio.sleep(0)  # the warnings have looked at every job
        page = await read_page(call.query, "endpoints", keys, describe)
        return ServiceResponse(
            **asdict(summary), index=index, warnings=warnings, endpoints=page.items, next_token=page.next_token
        )

    async def put(self, call: Call) -> ServiceWriteResponse:
        """Create or replace a selector service."""
        spec: ServiceSpec = call.body
        _check_path(call, spec)
        if spec.node_ports():
            call.caller.require_permission(Permission.HOST_NETWORK, "a nodePort")
        return ServiceWriteResponse(service=job_id(*_path(call)), **await self._services.write(PutService(spec)))

    async def remove(self, call: Call) -> ServiceWriteResponse:
        """Remove a selector service."""
        return ServiceWriteResponse(
            service=job_id(*_path(call)), **await self._services.write(RemoveService(*_path(call)))
        )

    async def watch(self, call: Call) -> bytes:
        """Return the whole catalog once it has changed after the query's index, or when the wait is over.

        While this replica has a fork, the catalog includes the fork's changes and has a provisional index.
        """
        query: CatalogQuery = call.query
        services, clock = self._services, asyncio.get_running_loop().time
        if not services.provisional.is_active:
            await services.read_barrier(query)
        elif query.prefer_quorum:
            hint = "try another replica, or leave out prefer_quorum"
            raise NoQuorum(f"replica {services.node} has no quorum", hint=hint, provisional=True)
        feed, deadline_s = services.catalog.feed, clock() + query.wait_ms / 1000
        while True:
            await services.catalog.refresh()
            overlay = self._overlay()
            committed_at = feed.routed_index if query.routed else feed.catalog.index
            changed_at = committed_at if overlay is None else max(overlay.index, PROVISIONAL_BASE)
            has_switched = is_provisional(query.index) and overlay is None
            if changed_at > query.index or has_switched or clock() >= deadline_s:
                break
            version = feed.version
            await asyncio.sleep(POLL_S)
            if overlay is None:
                await services.catalog.wait_for_change(version, min(IDLE_POLL_S, deadline_s - clock()))
        services.check_usable()
        if query.routed:
            check_serves_routes(call.caller, feed.catalog.routes.values())
        generation, committed_index = services.generation(), services.state.index

        def document(catalog: Catalog) -> CatalogResponse:
            full = (catalog if overlay is None else catalog.combined(overlay)).full()
            return CatalogResponse(
                generation=generation,
                provisional=overlay is not None,
                index=committed_index if overlay is None else changed_at,
                committed_index=None if overlay is None else committed_index,
                overlay=overlay,
                service_range=SERVICE_RANGE,
                network=full.network,
                services=full.services,
                endpoints=full.endpoints,
                policies=full.policies,
                jobs=full.jobs,
                nodes={node.node: CatalogNode(address=node.address, subnet=node.subnet) for node in full.nodes},
                routes={name: shown_route(call.caller, route) for name, route in catalog.routes.items()},
            )

        return await export(_routed(feed.catalog.copy()) if query.routed else feed.catalog, document)

    def _overlay(self) -> CatalogUpdate | None:
        forked = self._services.forked
        if self._services.provisional.fork is None or forked is None:
            return None
        assert isinstance(forked.catalog.feed, ForkFeed), "a fork has its own kind of feed"
        return forked.catalog.feed.overlay()


class RouteHandlers:
    """Handlers for `/v1/routes`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> RouteList:
        """List routes by name."""
        await self._services.read_barrier(call.query)
        catalog, index = await self._catalog(), self._services.state.index
        feed, routes = self._services.catalog.feed, catalog.routes

        def cost(name: str) -> int:
            found = (catalog.port_of(routes[name].namespace, backend) for backend in routes[name].backends)
            return 1 + sum(len(target[0].jobs) for target in found if target) // JOBS_PER_COST

        names = visible(call, routes)
        page = await read_page(call.query, "routes", names, lambda name: _describe(call, feed, routes[name]), cost)
        return RouteList(index=index, routes=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> RouteResponse:
        """Show a route and its backends."""
        name = job_id(*_path(call))
        await self._services.read_barrier(call.query)
        catalog = await self._catalog()
        if (route := catalog.routes.get(name)) is None:
            raise RouteNotFound(f"there is no route {name}", hint="see `skerry route ls`", route=name)
        summary = _describe(call, self._services.catalog.feed, route)
        return RouteResponse(**asdict(summary), index=self._services.state.index)

    async def put(self, call: Call) -> RouteWriteResponse:
        """Create or replace a route. Its services need not exist yet."""
        spec = parse_route(call.body)
        _check_path(call, spec)
        result = await self._services.write(PutRoute(spec, call.caller.namespaces))
        await self._services.catalog.refresh()
        return RouteWriteResponse(route=spec.id, **result, warnings=backend_warnings(self._services.catalog.feed, spec))

    async def remove(self, call: Call) -> RouteWriteResponse:
        """Remove a route."""
        return RouteWriteResponse(route=job_id(*_path(call)), **await self._services.write(RemoveRoute(*_path(call))))

    async def _catalog(self) -> Catalog:
        await self._services.catalog.refresh()
        return self._services.catalog.feed.catalog


class NetworkPolicyHandlers:
    """Handlers for `/v1/network-policies`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> NetworkPolicyList:
        """List network policies by name."""
        await self._services.read_barrier(call.query)
        index, policies = self._services.state.index, self._services.state.store.network_policies.named

        def describe(name: str) -> NetworkPolicySummary | None:
            spec = policies.get(name)
            return None if spec is None else NetworkPolicySummary(policy=name, spec=spec)

        page = await read_page(call.query, "policies", visible(call, policies.number_of), describe)
        return NetworkPolicyList(index=index, policies=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> NetworkPolicyResponse:
        """Show a network policy."""
        name = job_id(*_path(call))
        await self._services.read_barrier(call.query)
        if (spec := self._services.state.store.network_policies.named.get(name)) is None:
            hint = "see `skerry network-policy ls`"
            raise NetworkPolicyNotFound(f"there is no network policy {name}", hint=hint, policy=name)
        return NetworkPolicyResponse(index=self._services.state.index, policy=name, spec=spec)

    async def put(self, call: Call) -> NetworkPolicyWriteResponse:
        """Create or replace a network policy. Its jobs need not exist yet."""
        spec = resolve_network_policy(call.body)
        _check_path(call, spec)
        return NetworkPolicyWriteResponse(policy=spec.id, **await self._services.write(PutNetworkPolicy(spec)))

    async def remove(self, call: Call) -> NetworkPolicyWriteResponse:
        """Remove a network policy."""
        result = await self._services.write(RemoveNetworkPolicy(*_path(call)))
        return NetworkPolicyWriteResponse(policy=job_id(*_path(call)), **result)


def _routed(catalog: Catalog) -> Catalog:
    """Return the part of a catalog that a gateway needs. It shares its entries, so `catalog` must not change."""
    names = (
        job_id(route.namespace, backend.service) for route in catalog.routes.values() for backend in route.backends
    )
    services = {name: catalog.services[name] for name in names if name in catalog.services}
    jobs = (job for service in services.values() for job in service.jobs)
    endpoints = {job: catalog.endpoints[job] for job in jobs if job in catalog.endpoints}
    return Catalog(catalog.generation, catalog.index, None, services, endpoints, routes=catalog.routes)


def _describe(call: Call, feed: CatalogFeed, route: RouteSpec) -> RouteSummary:
    total = sum(backend.weight for backend in route.backends)
    backends = [
        BackendSummary(
            service=backend.service,
            port=backend.port,
            revision=backend.revision,
            percent=round(100 * backend.weight / total, 2),
            ready=feed.count_targets(route.namespace, backend),
        )
        for backend in route.backends
    ]
    spec = shown_route(call.caller, route)
    return RouteSummary(route=route.id, spec=spec, backends=backends, warnings=backend_warnings(feed, route))


def backend_warnings(feed: CatalogFeed, route: RouteSpec) -> list[str]:
    """Return the reasons why requests may not reach the backends of a route."""
    catalog, warnings = feed.catalog, []
    for backend in route.backends:
        service = job_id(route.namespace, backend.service)
        found = catalog.port_of(route.namespace, backend)
        if service not in catalog.services:
            warnings.append(f"there is no service {service}; run a job of that name with ports")
        elif found is None:
            warnings.append(f"service {service} has no TCP port {backend.port or 'at all'}")
        elif job := feed.job_without_port(*found):
            warnings.append(
                f"job {job} gets no requests, because gateways reach only declared ports; "
                f"add port {found[1].target_port or found[1].port} to the job's ports"
            )
    if "*" in route.match.path:
        warnings.append("* in a path is not a wildcard; the path /api also matches everything below /api")
    return list(dict.fromkeys(warnings))


def _check_path(call: Call, spec: ServiceSpec | RouteSpec | NetworkPolicySpec) -> None:
    if (spec.namespace, spec.name) != _path(call):
        raise BadRequest(
            f"the body describes {spec.namespace}/{spec.name}, but the path names {job_id(*_path(call))}",
            hint="use the same namespace and name in both",
        )


def _path(call: Call) -> tuple[str, str]:
    try:
        return msgspec.convert((call.path["namespace"], call.path["name"]), tuple[Name, Name])
    except msgspec.ValidationError:
        raise BadRequest(
            "the namespace or name is not valid", hint="use at most 63 lowercase letters, digits and -"
        ) from None
