"""Operators who write, remove and read the cluster's other resources, such as routes, sites and the learned policy.

Each resource is treated as a register with one sequential client. A write stores a number in some field, and a read
extracts it again. Requests are not retried, and each goes to the next replica.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable, Mapping
from itertools import count
from typing import Any, Final

from msgspec import Struct

from chaos.backends import paths
from chaos.backends.protocols import ApiResponse, NoResponse, NotSent
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.fuzz.oracles.resources import REMOVED, Operation
from chaos.simulation.fuzz.plan import ResourceUse
from chaos.simulation.fuzz.workloads.job_fields import LABELS, SITE
from scheduler.model.features.sites import HOUR_MS, SiteList
from scheduler.model.responses.nodes import NodeResponse
from scheduler.model.responses.profiles import SchedulerResponse
from scheduler.model.responses.secrets import ObjectValuesResponse
from scheduler.model.responses.services import NetworkPolicyResponse, RouteResponse, ServiceResponse

TIMEOUT_S: Final = 2.0
NAME: Final = "kept"
NODE: Final = "a1"
"""The only node that is never lost."""
PROFILES: Final = ("binpack", "balanced", "spread", "fragmentation")


class Request(Struct, frozen=True):
    """An HTTP request."""

    method: str
    path: str
    body: Any = None


class Resource(Struct, frozen=True):
    """How to use one resource as a register."""

    put: Callable[[int, int], Request]
    """Returns the request that stores a number, given that number and the Unix time in milliseconds."""
    remove: Request
    read_path: str
    number_in: Callable[[ApiResponse], int]
    """Extracts the number from a successful response. Returns `REMOVED` if the resource is absent from it."""
    values: int = 1_000
    """How many different numbers it can hold, from 1 on."""


def _object(collection: str) -> Resource:
    path = paths.join(collection, "default", NAME)
    return Resource(
        lambda number, _: Request("POST", path, {"data": {"number": b64encode(b"%d" % number).decode()}}),
        Request("POST", f"{path}/remove", {}),
        f"{path}/values",
        lambda response: int(response.decode(ObjectValuesResponse).data["number"]),
    )


def _named(
    collection: str, fields: Callable[[int], dict[str, Any]], number_in: Callable[[ApiResponse], int]
) -> Resource:
    path = paths.join(collection, "default", NAME)
    return Resource(
        lambda number, _: Request("PUT", path, {"name": NAME, **fields(number)}),
        Request("DELETE", path),
        path,
        number_in,
    )


def _service(number: int) -> dict[str, Any]:
    """Store a port. Every other version selects a single allocation of each job."""
    fields = {"selector": LABELS, "ports": [{"port": number, "targetPort": 80}], "headless": number % 3 == 0}
    return fields | ({"allocation_index": number // 2 % 3} if number % 2 else {})


def _put_site(number: int, now_ms: int) -> Request:
    """Store a latency, and a forecast that makes flexible jobs wait for the next hour in every other version."""
    hours_ms = [now_ms - now_ms % HOUR_MS + hour * HOUR_MS for hour in range(3)]
    forecast = {"times_ms": hours_ms, "grams_per_kwh": [500, 100, 100] if number % 2 else [100, 500, 500]}
    return Request("POST", paths.join(paths.SITES, SITE), {"latency_ms": {"south": number}, "forecast": forecast})


def _put_node_facts(number: int, now_ms: int) -> Request:
    facts = {"site": SITE, "price": {"per_hour": number}, "power": {"watts": [50, 200]}}
    return Request("POST", paths.NODE_FACTS, {"nodes": [NODE], "facts": facts})


def _put_policy(number: int, now_ms: int) -> Request:
    """Deploy a table that prefers one action at any load. The number selects the action, and is the interval."""
    values = [float(action == number % 4) for action in range(4)]
    table = {"kind": "q-table", "bins": [{"feature": "load", "edges": [0.5]}], "values": [values, values]}
    model = {"interval_seconds": number, "alpha": 1, "beta": 1, "function": table}
    return Request("POST", paths.join(paths.SCHEDULER, "policy"), {"model": model})


def _allowed_port(response: ApiResponse) -> int:
    rules = response.decode(NetworkPolicyResponse).spec.ingress
    port = rules[0].ports[0] if rules else REMOVED
    assert isinstance(port, int), "the workload stores only port numbers"
    return port


def _site_latency(response: ApiResponse) -> int:
    sites = response.decode(SiteList).sites
    return int(sites[0].latency_ms.get("south", REMOVED)) if sites else REMOVED


def _node_price(response: ApiResponse) -> int:
    price = response.decode(NodeResponse).price
    return int(price.per_hour) if price else REMOVED


def _profile_number(response: ApiResponse) -> int:
    profile = response.decode(SchedulerResponse).namespaces.get("default")
    return PROFILES.index(profile) + 1 if profile else REMOVED


def _policy_interval(response: ApiResponse) -> int:
    policy = response.decode(SchedulerResponse).learned
    return policy.interval_seconds if policy else REMOVED


RESOURCES: Final[Mapping[str, Resource]] = {
    "config-map": _object(paths.CONFIG_MAPS),
    "secret": _object(paths.SECRETS),
    "service": _named(paths.SERVICES, _service, lambda response: response.decode(ServiceResponse).ports[0].port),
    "route": _named(
        paths.ROUTES,
        lambda number: {"backends": [{"service": NAME, "weight": number}]},
        lambda response: response.decode(RouteResponse).spec.backends[0].weight,
    ),
    "network-policy": _named(
        paths.NETWORK_POLICIES,
        lambda number: {"selector": {"matchLabels": LABELS}, "ingress": [{"ports": [number]}]},
        _allowed_port,
    ),
    "site": Resource(
        _put_site,
        Request("POST", paths.join(paths.SITES, SITE, "remove"), {}),
        paths.SITES,
        _site_latency,
    ),
    "node-facts": Resource(
        _put_node_facts,
        Request("POST", paths.NODE_FACTS, {"nodes": [NODE], "clear": True}),
        paths.join(paths.NODES, NODE),
        _node_price,
    ),
    "profile": Resource(
        lambda number, _: Request("POST", paths.SCHEDULER, {"namespace": "default", "profile": PROFILES[number - 1]}),
        Request("POST", paths.SCHEDULER, {"namespace": "default"}),
        paths.SCHEDULER,
        _profile_number,
        values=len(PROFILES),
    ),
    "learned-policy": Resource(
        _put_policy,
        Request("POST", paths.join(paths.SCHEDULER, "policy", "mode"), {"mode": "off"}),
        paths.SCHEDULER,
        _policy_interval,
        values=4,
    ),
}
ACTIONS: Final = {
    "activate": Request("POST", paths.join(paths.SCHEDULER, "policy", "mode"), {"mode": "active"}),
    "adopt": Request("POST", paths.join(paths.VOLUMES, "default", NAME, "adopt", unknown_on=NODE), {}),
    "discard": Request("POST", paths.join(paths.VOLUMES, "default", NAME, "remove"), {}),
}
"""The steps that do not change the number in any register."""


class ResourceWorkload:
    """Run each `ResourceUse`.

    Attributes:
        histories: The operations on each resource, in order.
    """

    def __init__(self, uses: tuple[ResourceUse, ...], api: SimApi, cluster: SimCluster) -> None:
        self._uses = uses
        self._api = api
        self._cluster = cluster
        self._turns = count()
        self.histories: dict[str, list[Operation]] = {use.resource: [] for use in uses if use.resource in RESOURCES}

    async def run(self) -> None:
        """Use all resources concurrently."""
        async with asyncio.TaskGroup() as group:
            for use in self._uses:
                group.create_task(self._use(use))

    async def read_all(self) -> None:
        """Read every resource once more. Call it after the cluster has recovered."""
        for name in self.histories:
            await self._read(name)

    async def _use(self, use: ResourceUse) -> None:
        loop, numbers = asyncio.get_running_loop(), count()
        start = loop.time()
        for at_ms, step in use.steps:
            await asyncio.sleep(start + at_ms / 1000 - loop.time())
            match step:
                case "put":
                    resource = RESOURCES[use.resource]
                    number = 1 + next(numbers) % resource.values
                    await self._write(use.resource, resource.put(number, self._cluster.wall_ms()), number)
                case "remove":
                    await self._write(use.resource, RESOURCES[use.resource].remove, REMOVED)
                case "rotate":
                    self._cluster.rotate_secrets_key()
                case "restore":
                    self._cluster.nodes[NODE].restore_volume(f"default/{NAME}")
                case _:
                    await self._send(ACTIONS[step])

    async def _write(self, name: str, request: Request, number: int) -> None:
        """Make a write, and read the resource from the next replica."""
        phase, _ = await self._send(request)
        if phase != "fail":
            self.histories[name].append(Operation("write" if phase == "ok" else "unknown", number))
        await self._read(name)

    async def _read(self, name: str) -> None:
        resource = RESOURCES[name]
        phase, response = await self._send(Request("GET", resource.read_path))
        if response is None:
            return
        if phase == "ok":
            self.histories[name].append(Operation("read", resource.number_in(response)))
        elif response.error_code.startswith("no-such-"):
            self.histories[name].append(Operation("read", REMOVED))

    async def _send(self, request: Request) -> tuple[str, ApiResponse | None]:
        """Return the phase (`ok`, `fail` or `info`) and the response, if there was one."""
        replica = self._api.replicas[next(self._turns) % len(self._api.replicas)]
        try:
            response = await self._api.request(
                replica, request.path, body=request.body, timeout_s=TIMEOUT_S, method=request.method
            )
        except NotSent:
            return "fail", None
        except NoResponse:
            return "info", None
        if response.status in (200, 201):
            return "ok", response
        assert response.status != 400, f"{request} is invalid: {response.document}"
        return response.error_phase, response
