"""Build services, and read the catalog as an agent does."""

from __future__ import annotations

from typing import Any

import msgspec

from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, ServiceSpec
from scheduler.model.types import ResolvedJob
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from tests.support.scheduler.scheduler_world import SchedulerWorld


def job(name: str = "web", **fields: Any) -> ResolvedJob:
    return resolve_object({"name": name, "command": ["/bin/true"], "ports": [{"containerPort": 80}]} | fields)


def put_service(world: SchedulerWorld, name: str = "front", **fields: Any) -> Any:
    spec = {"name": name, "selector": {"app": "shop"}, "ports": [{"port": 80}]} | fields
    return world.apply(commands.PutService(msgspec.convert(spec, ServiceSpec)))


class CatalogReader:
    """An agent's end of a feed."""

    def __init__(self, feed: CatalogFeed) -> None:
        self.feed, self.catalog, self.sent = feed, Catalog(), Cursor()
        self.pages: list[CatalogUpdate] = []

    def read(self, *, sealed: bool = False) -> Catalog:
        encoded = map(
            msgspec.msgpack.encode, self.feed.updates(1, self.sent, self.feed.sealed_version if sealed else None)
        )
        self.pages = [msgspec.msgpack.decode(page, type=CatalogUpdate) for page in encoded]
        for page in self.pages:
            self.catalog.apply(page)
        return self.catalog

    def backends(self, name: str = "web") -> list[str]:
        service = self.read().services[f"default/{name}"]
        self.feed.seal()
        return [endpoint.hostname for endpoint, _ in self.catalog.backends(service, service.ports[0])]
