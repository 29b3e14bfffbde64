"""Service discovery endpoints: manage services, routes and network policies, and watch the catalog."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from cluster.auth import Permission
from cluster.errors import BadRequest
from cluster.http.server import Call
from raft.errors import NoQuorum
from scheduler.api.exports import export
from scheduler.api.security.access import check_serves_routes, shown_route
from scheduler.api.services import ReadQuery, Services, read_page, visible
from scheduler.errors import NetworkPolicyNotFound, RouteNotFound, ServiceNotFound
from scheduler.jobspec.network import resolve_network_policy
from scheduler.jobspec.routes import parse_route
from scheduler.model.catalog import SERVICE_RANGE, Catalog, CatalogUpdate, NetworkPolicySpec, ServiceSpec
from scheduler.model.commands import (
    PutNetworkPolicy,
    PutRoute,
    PutService,
    RemoveNetworkPolicy,
    RemoveRoute,
    RemoveService,
)
from scheduler.model.provisional import PROVISIONAL_BASE, is_provisional
from scheduler.model.routes import RouteSpec
from scheduler.model.types import Name, job_id
from scheduler.provisional.catalog import ForkFeed
from scheduler.state.catalog import CatalogFeed, describe_endpoint

WAIT_MS_MAX = 30_000
POLL_S = 0.05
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

    async def ls(self, call: Call) -> dict[str, Any]:
        """List services by name."""
        await self._services.read_barrier(call.query)
        await self._services.catalog.refresh()
        feed = self._services.catalog.feed
        index, services = self._services.state.index, feed.catalog.services

        def describe(name: str) -> dict[str, Any] | None:
            return feed.summary(services[name]) if name in services else None

        def cost(name: str) -> int:
            return 1 + len(services[name].jobs) // JOBS_PER_COST if name in services else 1

        return {
            "v": 1,
            "index": index,
            **await read_page(call.query, "services", visible(call, services), describe, cost),
        }

    async def show(self, call: Call) -> dict[str, Any]:
        """Show a service and one page of its endpoints."""
        name, feed = job_id(*_path(call)), self._services.catalog.feed
        await self._services.read_barrier(call.query)
        await self._services.catalog.refresh()
        if (service := feed.catalog.services.get(name)) is None:
            hint = "see `skerry service ls`; a job is a service only while it has ports and is not stopped"
            raise ServiceNotFound(f"there is no service {name}", hint=hint, service=name)
        head, endpoints = {"v": 1, "index": self._services.state.index, **feed.detail(service)}, feed.catalog.endpoints

        def describe(key: str) -> dict[str, Any] | None:
            job, _, allocation, epoch = key.split(" ")
            found = endpoints.get(job, {}).get((allocation, int(epoch)))
            return None if found is None else describe_endpoint(service, found)

        keys = (  # the length puts web.2 before web.10
            f"{job} {len(allocation):03} {allocation} {epoch:020}"
            for job in service.jobs
            for allocation, epoch in list(endpoints.get(job, ()))
        )
        await asyncio.sleep(0)  # the warnings have looked at every job
        return head | await read_page(call.query, "endpoints", keys, describe)

    async def put(self, call: Call) -> dict[str, Any]:
        """Create or replace a selector service."""
        spec: ServiceSpec = call.body
        _check_path(call, spec)
        if spec.node_ports():
            call.caller.require_permission(Permission.HOST_NETWORK, "a nodePort")
        return {"v": 1, "service": job_id(*_path(call)), **await self._services.write(PutService(spec))}

    async def remove(self, call: Call) -> dict[str, Any]:
        """Remove a selector service."""
        return {"v": 1, "service": job_id(*_path(call)), **await self._services.write(RemoveService(*_path(call)))}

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
            changed_at = feed.catalog.index if overlay is None else max(overlay.index, PROVISIONAL_BASE)
            has_switched = is_provisional(query.index) and overlay is None
            if changed_at > query.index or has_switched or clock() >= deadline_s:
                break
            await asyncio.sleep(POLL_S)
        services.check_usable()
        if query.routed:
            check_serves_routes(call.caller, feed.catalog.routes.values())
        head = {
            "v": 1,
            "generation": services.generation(),
            "provisional": overlay is not None,
            "index": services.state.index if overlay is None else changed_at,
            **({} if overlay is None else {"committed_index": services.state.index, "overlay": overlay}),
        }

        def document(catalog: Catalog) -> dict[str, Any]:
            full = (catalog if overlay is None else catalog.combined(overlay)).full()
            return head | {
                "service_range": SERVICE_RANGE,
                "network": full.network,
                "services": full.services,
                "endpoints": full.endpoints,
                "policies": full.policies,
                "jobs": full.jobs,
                "nodes": {each.node: {"address": each.address, "subnet": each.subnet} for each in full.nodes},
                "routes": {name: shown_route(call.caller, route) for name, route in catalog.routes.items()},
            }

        return await export(_routed(feed.catalog) if query.routed else feed.catalog, document)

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

    async def ls(self, call: Call) -> dict[str, Any]:
        """List routes by name."""
        await self._services.read_barrier(call.query)
        catalog, index = await self._catalog(), self._services.state.index
        feed, routes = self._services.catalog.feed, catalog.routes

        def cost(name: str) -> int:
            found = (catalog.port_of(routes[name].namespace, each) for each in routes[name].backends)
            return 1 + sum(len(each[0].jobs) for each in found if each) // JOBS_PER_COST

        names = visible(call, routes)
        page = await read_page(call.query, "routes", names, lambda name: _describe(call, feed, routes[name]), cost)
        return {"v": 1, "index": index, **page}

    async def show(self, call: Call) -> dict[str, Any]:
        """Show a route and its backends."""
        name = job_id(*_path(call))
        await self._services.read_barrier(call.query)
        catalog = await self._catalog()
        if (route := catalog.routes.get(name)) is None:
            raise RouteNotFound(f"there is no route {name}", hint="see `skerry route ls`", route=name)
        return {"v": 1, "index": self._services.state.index, **_describe(call, self._services.catalog.feed, route)}

    async def put(self, call: Call) -> dict[str, Any]:
        """Create or replace a route. Its services need not exist yet."""
        spec = parse_route(call.body)
        _check_path(call, spec)
        result = await self._services.write(PutRoute(spec, call.caller.namespaces))
        await self._services.catalog.refresh()
        return {"v": 1, "route": spec.id, **result, "warnings": _warnings(self._services.catalog.feed, spec)}

    async def remove(self, call: Call) -> dict[str, Any]:
        """Remove a route."""
        return {"v": 1, "route": job_id(*_path(call)), **await self._services.write(RemoveRoute(*_path(call)))}

    async def _catalog(self) -> Catalog:
        await self._services.catalog.refresh()
        return self._services.catalog.feed.catalog


class NetworkPolicyHandlers:
    """Handlers for `/v1/network-policies`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> dict[str, Any]:
        """List network policies by name."""
        await self._services.read_barrier(call.query)
        index, policies = self._services.state.index, self._services.state.store.network_policies.named

        def describe(name: str) -> dict[str, Any] | None:
            spec = policies.get(name)
            return None if spec is None else {"policy": name, "spec": spec}

        page = await read_page(call.query, "policies", visible(call, policies.number_of), describe)
        return {"v": 1, "index": index, **page}

    async def show(self, call: Call) -> dict[str, Any]:
        """Show a network policy."""
        name = job_id(*_path(call))
        await self._services.read_barrier(call.query)
        if (spec := self._services.state.store.network_policies.named.get(name)) is None:
            hint = "see `skerry network-policy ls`"
            raise NetworkPolicyNotFound(f"there is no network policy {name}", hint=hint, policy=name)
        return {"v": 1, "index": self._services.state.index, "policy": name, "spec": spec}

    async def put(self, call: Call) -> dict[str, Any]:
        """Create or replace a network policy. Its jobs need not exist yet."""
        spec = resolve_network_policy(call.body)
        _check_path(call, spec)
        return {"v": 1, "policy": spec.id, **await self._services.write(PutNetworkPolicy(spec))}

    async def remove(self, call: Call) -> dict[str, Any]:
        """Remove a network policy."""
        result = await self._services.write(RemoveNetworkPolicy(*_path(call)))
        return {"v": 1, "policy": job_id(*_path(call)), **result}


def _routed(catalog: Catalog) -> Catalog:
    """Return the part of a catalog that a gateway needs. It shares its entries."""
    names = (job_id(route.namespace, each.service) for route in catalog.routes.values() for each in route.backends)
    services = {name: catalog.services[name] for name in names if name in catalog.services}
    jobs = (job for service in services.values() for job in service.jobs)
    endpoints = {job: catalog.endpoints[job] for job in jobs if job in catalog.endpoints}
    return Catalog(catalog.generation, catalog.index, None, services, endpoints, routes=catalog.routes)


def _describe(call: Call, feed: CatalogFeed, route: RouteSpec) -> dict[str, Any]:
    total = sum(each.weight for each in route.backends)
    backends = [
        {
            "service": each.service,
            "port": each.port,
            "revision": each.revision,
            "percent": round(100 * each.weight / total, 2),
            "ready": feed.count_targets(route.namespace, each),
        }
        for each in route.backends
    ]
    spec = shown_route(call.caller, route)
    return {"route": route.id, "spec": spec, "backends": backends, "warnings": _warnings(feed, route)}


def _warnings(feed: CatalogFeed, route: RouteSpec) -> list[str]:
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
