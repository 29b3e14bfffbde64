"""Apply several objects together, and manage applications."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from cluster.serialization.encoding import if_set, unless, without_defaults
from scheduler.model.applications import Member
from scheduler.model.responses.applications import ApplicationList, ApplicationResponse, ApplyResponse
from skerry.client.resources.jobs import with_versions
from skerry.client.resources.resource import Resource, object_path
from skerry.client.transport import new_request_id
from skerry.errors import ApiError

Documents = Sequence[Mapping[str, Any]]
OBJECT_S = 0.1
"""How much longer a request may take for each of its objects, because each is a commit."""
REMOVAL_S = 10.0
"""How much longer a removal may take. If it times out, repeating it continues it."""


class Applications(Resource):
    """The methods of ``client.applications``."""

    async def apply(
        self,
        *,
        jobs: Documents = (),
        services: Documents = (),
        network_policies: Documents = (),
        routes: Documents = (),
        objects: Documents = (),
        application: str | None = None,
        prune: bool = False,
        keep: Sequence[Member] = (),
        adopt: bool = False,
        dry_run: bool = False,
        request_id: str | None = None,
        expected_versions: Mapping[str, int] | None = None,
    ) -> ApplyResponse:
        """Create or replace several objects. All are checked first, and nothing changes if one is rejected.

        Args:
            jobs, services, network_policies, routes: As for their own methods, with ``namespace`` and ``name``.
            objects: Secrets and config maps, each with ``kind`` (``secret`` or ``config-map``), ``namespace``,
                ``name``, ``data`` (bytes by key) and optionally ``immutable``.
            application: ``namespace/name`` of the application that the objects belong to.
            prune: Remove the application's other members, except volumes and members that are in use.
            keep: Members that pruning must not remove. What they use stays too.
            adopt: Take over existing objects that belong to no application.
            dry_run: Only report what would change.
            request_id, expected_versions: See `Jobs.submit_all`.

        Raises:
            ApiError: An object was rejected. The code ``partly-applied`` means that a concurrent change caused this
                after the check.
            OutcomeUnknown: Some objects may have been applied. Repeat the call to apply the rest.
        """
        lists = {
            "jobs": with_versions(jobs, expected_versions),
            "services": [dict(service) for service in services],
            "network_policies": [dict(policy) for policy in network_policies],
            "routes": [dict(route) for route in routes],
            "objects": [dict(stored) for stored in objects],
        }
        body = {
            "request_id": request_id or new_request_id(),
            **if_set(**lists, prune=prune, keep=without_defaults(list(keep)), adopt=adopt, dry_run=dry_run),
            **if_set(traceparent=os.environ.get("TRACEPARENT", "")[:512]),
            **unless(None, application=application),
        }
        extra_s = OBJECT_S * sum(map(len, lists.values()))
        return await self._write("/v1/apply", body, extra_s)

    async def list(self, namespace: str = "") -> ApplicationList:
        """List applications."""
        return await self._transport.get_pages(
            "/v1/applications", "applications", {"namespace": namespace}, returns=ApplicationList
        )

    async def get(self, namespace: str, name: str) -> ApplicationResponse:
        """Get an application with its members."""
        path = object_path("applications", namespace, name)
        return await self._transport.get_pages(path, "members", returns=ApplicationResponse)

    async def remove(
        self,
        namespace: str,
        name: str,
        *,
        volumes: bool = False,
        only: Sequence[Member] | None = None,
        expected_index: int | None = None,
    ) -> ApplyResponse:
        """Remove an application's members, or `only` some. Members that are in use are reported as ``kept``.

        With `volumes`, also remove its volumes. They are ``waiting`` until their allocations have exited. Call again
        then, with the response's ``application_index`` as `expected_index`, so that a newer run is not removed.
        """
        body = if_set(volumes=volumes, expected_index=expected_index)
        body |= unless(None, only=without_defaults(only))  # an empty list removes nothing
        path = f"{object_path('applications', namespace, name)}/remove"
        return await self._write(path, body, REMOVAL_S)

    async def _write(self, path: str, body: Mapping[str, Any], extra_s: float) -> ApplyResponse:
        try:
            return await self._transport.call("POST", path, body, extra_s=extra_s, returns=ApplyResponse)
        except ApiError as error:
            if error.repeated:  # the rejection says nothing about how far an earlier attempt got
                error.outcome = "unknown"  # type: ignore[misc]  # per instance, not per class
                error.message += "; an earlier attempt may have applied some objects"
            elif error.outcome == "not-done":
                error.message += "; nothing was changed"
            raise
