"""Service discovery endpoints: manage services, and watch the catalog."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from cluster.auth import Permission
from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.services import ReadQuery, Services
from scheduler.errors import ServiceNotFound
from scheduler.model.catalog import ServiceSpec
from scheduler.model.commands import PutService, RemoveService
from scheduler.model.types import Name, job_id

WAIT_MS_MAX = 30_000
POLL_S = 0.05


class CatalogQuery(ReadQuery, frozen=True):
    """A blocking query: wait up to `wait_ms` for a catalog with a higher index than `index`."""

    index: Annotated[int, Meta(ge=0)] = 0
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)] = 0


class NamespaceQuery(ReadQuery, frozen=True):
    """Optionally limits the list to one namespace."""

    namespace: Annotated[str, Meta(max_length=63)] = ""


class CatalogHandlers:
    """Handlers for `/v1/services` and `/v1/catalog`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> dict[str, Any]:
        """List services by name."""
        await self._services.read_barrier(call.query)
        feed = self._services.catalog
        feed.refresh()
        listed = [each for _, each in sorted(feed.catalog.services.items()) if call.caller.sees(each.namespace)]
        summaries = [feed.summary(each) for each in listed if call.query.namespace in ("", each.namespace)]
        return {"v": 1, "index": self._services.state.index, "services": summaries}

    async def show(self, call: Call) -> dict[str, Any]:
        """Show a service and its endpoints."""
        name, feed = job_id(*_path(call)), self._services.catalog
        await self._services.read_barrier(call.query)
        feed.refresh()
        if (service := feed.catalog.services.get(name)) is None:
            hint = "see `skerry service ls`; a job is a service only while it has ports and is not stopped"
            raise ServiceNotFound(f"there is no service {name}", hint=hint, service=name)
        return {"v": 1, "index": self._services.state.index, **feed.detail(service)}

    async def put(self, call: Call) -> dict[str, Any]:
        """Create or replace a selector service."""
        spec: ServiceSpec = call.body
        if (spec.namespace, spec.name) != _path(call):
            raise BadRequest(
                f"the body describes {spec.namespace}/{spec.name}, but the path names {job_id(*_path(call))}",
                hint="use the same namespace and name in both",
            )
        if spec.node_ports():
            call.caller.require_permission(Permission.HOST_NETWORK, "a nodePort")
        return {"v": 1, "service": job_id(*_path(call)), **await self._services.write(PutService(spec))}

    async def remove(self, call: Call) -> dict[str, Any]:
        """Remove a selector service."""
        return {"v": 1, "service": job_id(*_path(call)), **await self._services.write(RemoveService(*_path(call)))}

    async def watch(self, call: Call) -> dict[str, Any]:
        """Return the whole catalog once it has changed after the query's index, or when the wait is over."""
        query: CatalogQuery = call.query
        await self._services.read_barrier(query)
        feed, clock = self._services.catalog, asyncio.get_running_loop().time
        deadline_s = clock() + query.wait_ms / 1000
        feed.refresh()
        while feed.catalog.index <= query.index and clock() < deadline_s:
            await asyncio.sleep(POLL_S)
            feed.refresh()
        self._services.check_usable()
        full = feed.catalog.full()
        return {
            "v": 1, "generation": self._services.generation(), "index": self._services.state.index,
            "service_range": full.service_range, "services": full.services, "endpoints": full.endpoints,
            "policies": full.policies, "nodes": dict(full.nodes),
        }  # fmt: skip


def _path(call: Call) -> tuple[str, str]:
    try:
        return msgspec.convert((call.path["namespace"], call.path["name"]), tuple[Name, Name])
    except msgspec.ValidationError:
        raise BadRequest(
            "the namespace or service name is not valid", hint="use at most 63 lowercase letters, digits and -"
        ) from None
