"""Catalogs and requests for tests of the gateway."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from scheduler.model.catalog import Endpoint, Service, ServicePort
from scheduler.model.types import PortMapping
from skerry.gateway.messages import Incoming, read_request


def catalog_response(
    routes: Sequence[dict[str, Any]], ports: Mapping[str, Sequence[int]], canaries: Sequence[int] = ()
) -> dict[str, Any]:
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
    return msgspec.to_builtins(
        {"generation": 0, "index": 1, "services": services, "endpoints": endpoints, "routes": by_id}
    )


def incoming(path: str = "/", peer: str = "192.0.2.1", **headers: str) -> Incoming:
    """Return a validated GET request."""
    raw = [(name.encode(), value.encode()) for name, value in headers.items()]
    return read_request("GET", path, (1, 1), raw, peer, tls=False, trusted=())
