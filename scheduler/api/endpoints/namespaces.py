"""Namespace endpoints: list and show namespaces, and set or remove their quotas and fair-share weights."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import asdict

from cluster.config.quantities import UnitError
from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.common import Services, read_page, valid_name
from scheduler.api.security.access import shown_namespace
from scheduler.model.commands import QUOTAS_MAX, WEIGHT_MAX, QuotaName, SetNamespace
from scheduler.model.containers.drivers import Isolation
from scheduler.model.responses.namespaces import (
    NamespaceList,
    NamespaceResponse,
    NamespaceSummary,
    NamespaceWriteResponse,
)
from scheduler.state.tables.namespaces import parse_amount
from scheduler.state.views import cluster_capacity, namespace, namespace_names

_Amount = Annotated[str, Meta(max_length=64)]


class SetNamespaceRequest(Struct, forbid_unknown_fields=True):
    """Request to set quotas and shares of limits, such as ``{"cpu": "8", "jobs": "20000"}``, or to remove them."""

    put: Annotated[dict[QuotaName, _Amount], Meta(max_length=QUOTAS_MAX)] = {}
    remove: Annotated[tuple[QuotaName, ...], Meta(max_length=QUOTAS_MAX)] = ()
    weight: Annotated[int, Meta(ge=1, le=WEIGHT_MAX)] | None = None
    """The fair-share weight. None leaves it unchanged."""
    minimum_isolation: Isolation | None = None
    """The weakest isolation that its jobs may have. None leaves it unchanged."""


class NamespaceHandlers:
    """Handlers for `/v1/namespaces`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> NamespaceList:
        """List the namespaces that store something or have settings."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        index, total = state.index, cluster_capacity(state.store)
        names = filter(call.caller.sees, namespace_names(state.store))

        def describe(name: str) -> NamespaceSummary:
            return shown_namespace(call.caller, namespace(state.store, name, total))

        page = await read_page(call.query, "namespaces", names, describe)
        return NamespaceList(index=index, namespaces=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> NamespaceResponse:
        """Show one namespace. Every valid name exists implicitly."""
        name = _name(call)
        await self._services.read_barrier(call.query)
        state = self._services.state
        summary = shown_namespace(call.caller, namespace(state.store, name, cluster_capacity(state.store)))
        return NamespaceResponse(**asdict(summary), index=state.index)

    async def set(self, call: Call) -> NamespaceWriteResponse:
        """Change quotas, shares, weight and minimum isolation. Running allocations are not stopped."""
        body: SetNamespaceRequest = call.body
        try:
            put = {name: parse_amount(name, text) for name, text in body.put.items()}
        except UnitError as error:
            raise BadRequest(str(error), hint=error.hint) from None
        now_ms, minimum = self._services.wall_ms(), body.minimum_isolation
        command = SetNamespace(_name(call), put, body.remove, body.weight or 0, now_ms, minimum_isolation=minimum)
        return await self._propose(command)

    async def remove(self, call: Call) -> NamespaceWriteResponse:
        """Remove all quotas and reset the shares, the weight and the minimum isolation."""
        return await self._propose(SetNamespace(_name(call), {}, (), 1, self._services.wall_ms(), reset=True))

    async def _propose(self, command: SetNamespace) -> NamespaceWriteResponse:
        return NamespaceWriteResponse(namespace=command.namespace, **await self._services.write(command))


def _name(call: Call) -> str:
    return valid_name(call.path["namespace"], "namespace")
