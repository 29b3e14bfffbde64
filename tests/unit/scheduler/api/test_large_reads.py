"""The work of one step does not grow with the size of a node or of the catalog."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.net.interfaces import Response
from cluster.net.tcp import BODY_STEP_BYTES, web_response
from scheduler.jobspec.resolve import resolve_object
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.clusters.large_cluster import get_json, idle_replica
from tests.support.scheduler.scheduler_world import SchedulerWorld


async def test_allocations_of_a_node_come_in_pages(tmp_path: Path) -> None:
    world, replica = SchedulerWorld(), idle_replica(tmp_path)
    world.register("a1")
    world.submit(resolve_object({"name": "web", "command": ["/bin/true"], "replicas": 12}))
    names = [f"default/web.{ordinal}" for ordinal in range(12)]
    world.plan(*(world.at(name, "a1") for name in names))
    replica.state.replace_with(world.state)
    first = await get_json(replica, "/v1/nodes/a1?stale=true&limit=11")
    second = await get_json(replica, f"/v1/nodes/a1?stale=true&next_token={first['next_token']}")
    assert [allocation["id"] for allocation in first["allocations"]] == names[:11]
    assert [allocation["id"] for allocation in second["allocations"]] == names[11:]
    assert "next_token" not in second


def test_copy_of_the_catalog_shares_endpoints_until_they_change() -> None:
    world = SchedulerWorld()
    world.register("a1")
    world.register("a2")
    task = {"name": "web", "command": ["/bin/true"], "replicas": 2, "ports": [{"containerPort": 80}]}
    world.submit(resolve_object(task))
    world.plan(world.at("default/web.0", "a1"))
    feed = CatalogFeed(world.state)
    feed.refresh()
    copy = feed.catalog.copy()
    assert copy.endpoints["default/web"] is feed.catalog.endpoints["default/web"]
    world.plan(world.at("default/web.1", "a2"))
    feed.refresh()
    assert [len(catalog.endpoints["default/web"]) for catalog in (copy, feed.catalog)] == [1, 2]


async def test_large_body_is_written_in_steps() -> None:
    body = bytes(range(256)) * (BODY_STEP_BYTES // 64 + 1)

    async def handle(_: web.BaseRequest) -> web.Response:
        return web_response(Response(200, body))

    writer = aiohttp.http.StreamWriter
    with patch.object(writer, "write", autospec=True, side_effect=writer.write) as write:
        async with (
            RawTestServer(handle) as server,
            aiohttp.ClientSession() as http,
            http.get(server.make_url("/")) as reply,
        ):
            assert (reply.content_length, reply.content_type) == (len(body), "application/json")
            assert await reply.read() == body
    assert max(len(call.args[1]) for call in write.call_args_list) == BODY_STEP_BYTES
