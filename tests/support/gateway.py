"""Catalogs and requests for tests of the gateway."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from scheduler.model.networking.catalog import SERVICE_RANGE, Endpoint, Service, ServicePort
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.responses.catalog import CatalogResponse
from scheduler.model.types import PortMapping
from skerry.gateway.messages import Incoming, read_request


def catalog_response(
    routes: Sequence[dict[str, Any]], ports: Mapping[str, Sequence[int]], canaries: Sequence[int] = ()
) -> CatalogResponse:
    """Return a response of `/v1/catalog`. `ports` lists each service's endpoints on loopback."""
    specs = [{"name": "web", "backends": [{"service": "web"}], **route} for route in routes]
    services = [Service("default", name, "", (ServicePort(port=80),), (f"default/{name}",)) for name in ports]
    endpoints = [
        Endpoint(
            f"default/{name}.{port}", 1, "", f"a{port}", "127.0.0.1", (PortMapping("", "TCP", 80, port),), True,
            canary=port in canaries,
        )
        for name, numbers in ports.items()
        for port in numbers
    ]  # fmt: skip
    by_id = {f"default/{spec['name']}": spec for spec in specs}
    return CatalogResponse(
        generation=0,
        provisional=False,
        index=1,
        service_range=SERVICE_RANGE,
        network=None,
        services=tuple(services),
        endpoints=tuple(endpoints),
        policies=(),
        jobs=(),
        nodes={},
        routes=msgspec.convert(by_id, dict[str, RouteSpec]),
    )


def incoming(path: str = "/", peer: str = "192.0.2.1", **headers: str) -> Incoming:
    """Return a validated GET request."""
    raw = [(name.encode(), value.encode()) for name, value in headers.items()]
    return read_request("GET", path, (1, 1), raw, peer, tls=False, trusted=())
