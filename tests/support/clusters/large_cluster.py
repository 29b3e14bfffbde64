"""A replica that is not running, whose state has more than one page of everything. Its API serves stale reads."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import msgspec

from chaos.simulation.net.request import BufferedRequest
from cluster.config.loader import load
from cluster.net.interfaces import Response
from scheduler.api.common import PAGE_ITEMS_MAX
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.routes import parse_route
from scheduler.model import commands
from scheduler.model.applications import Member
from scheduler.model.features.sites import SITE_LABEL
from scheduler.model.networking.catalog import NetworkPolicySpec, ServicePort, ServiceSpec
from scheduler.model.secrets import CONFIG_MAP, SECRET
from scheduler.server.server import Replica
from scheduler.state.tables.applications import ApplicationRow
from scheduler.state.tables.locks import LockRow
from scheduler.state.tables.secrets import ObjectRow
from scheduler.state.tables.volumes import VolumeRow
from tests.support.scheduler.scheduler_world import SchedulerWorld

COUNT = PAGE_ITEMS_MAX + 50
TOKEN = "t" * 32


def large_world() -> SchedulerWorld:
    """`COUNT` of each kind of object. The service ``default/web`` has that many allocations, and a route."""
    world, names = SchedulerWorld(), [f"x{number}" for number in range(COUNT)]
    store, task = world.state.store, {"command": ["/bin/true"], "ports": [{"containerPort": 80}]}
    for name in names:
        world.register(name, labels={SITE_LABEL: "west"})
        world.submit(resolve_object(task | {"name": "api", "namespace": name, "replicas": 0}))
        world.apply(
            commands.PutRoute(
                parse_route(
                    {"name": "r", "namespace": name, "backends": [{"service": "api"}]}
                    | {"match": {"hosts": [f"{name}.test"]}}
                )
            )
        )
        world.apply(commands.PutNetworkPolicy(NetworkPolicySpec(name="deny", namespace=name, ingress=())))
        store.applications.join(Member("volume", "default", name), "default/web")
        store.applications.join(Member("route", name, "r"), f"{name}/web")
        store.applications.named.put(ApplicationRow(f"{name}/web", 1))
        store.locks.named.put(LockRow(name, "s1", 1, 0))
        store.volumes.named.put(VolumeRow(f"default/{name}", name, 0, ()))
        for kind in (SECRET, CONFIG_MAP):
            store.objects.named.put(
                ObjectRow(kind, "default", name, (), b"\x80" if kind == CONFIG_MAP else bytes(64), 1, 1, 0)
            )
    store.applications.named.put(ApplicationRow("default/web", 1))
    world.submit(resolve_object(task | {"name": "web", "replicas": COUNT, "labels": {"app": "shop"}}))
    world.apply(commands.PutService(ServiceSpec(name="shop", selector={"app": "shop"}, ports=(ServicePort(port=80),))))
    world.apply(commands.PutRoute(parse_route({"name": "web", "backends": [{"service": "web"}]})))
    world.apply(commands.PutNetworkPolicy(NetworkPolicySpec(name="web", ingress=())))
    for number, name in enumerate(names):
        world.plan(world.at(f"default/web.{number}", name))
    world.runs("default/web.0")
    return world


def idle_replica(directory: Path) -> Replica:
    """A replica that neither listens nor takes part in Raft."""
    settings = {
        "replica.id": "n1", "replica.data_dir": str(directory / "n1"), "replica.peers": "n1=127.0.0.1:1",
        "raft.segment_bytes": str(4 << 20), "security.api_token": TOKEN, "security.link_token": "l" * 32,
    }  # fmt: skip
    return Replica(load(flags=settings).config, MagicMock())


def large_replica(directory: Path) -> Replica:
    """An idle replica with the state of `large_world`."""

    async def create() -> Replica:
        return idle_replica(directory)

    replica, state = asyncio.run(create()), large_world().state
    replica.state.store, replica.state.index = state.store, state.index
    return replica


async def get(replica: Replica, target: str) -> Response:
    response = await replica.api.application.respond(
        BufferedRequest("GET", target, {"authorization": f"Bearer {TOKEN}"}, b"")
    )
    assert response is not None
    return response


async def get_json(replica: Replica, target: str) -> Any:
    return msgspec.json.decode((await get(replica, target)).body)
