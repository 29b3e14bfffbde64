"""Every read is bounded on a state with more than one page of everything, and the pages add up to the whole."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from operator import attrgetter
from typing import Any, get_args
from urllib.parse import urlencode

import msgspec
import pytest

from cluster.auth import Caller
from scheduler.api import common
from scheduler.api.common import PAGE_ITEMS_MAX, PageQuery, page_token, read_page
from scheduler.api.endpoints.jobs import JobHandlers, JobsQuery
from scheduler.model.responses.catalog import CatalogResponse
from scheduler.server.server import Replica
from skerry.cli.jobs.wait import _format_progress
from skerry.client.client import Client
from testbed.routes import all_routes
from tests.support.api_calls import api_call, as_json
from tests.support.clusters.large_cluster import COUNT, TOKEN, get, get_json, large_replica

NOT_WALKED = {
    "/v1/catalog": "an export",
    "/v1/catalog/traefik": "an export",
    "/v1/catalog/prometheus": "an export",
    "/v1/backup": "a stream",
    "/v1/events": "a stream",
    "/v1/trace/{file}": "a stream",
    "/readyz": "needs a leader",
    "/v1/pools/{pool}/rebalance": "needs a leader",
    "/v1/jobs/{namespace}/{name}/version": "needs a leader",
    "/v1/secrets/{namespace}/{name}/values": "needs a key",
}
GETS = {route.path: route for route in all_routes() if route.method == "GET"}


@pytest.fixture(scope="module")
def replica(tmp_path_factory: pytest.TempPathFactory) -> Replica:
    return large_replica(tmp_path_factory.mktemp("large"))


def is_declared(document: Any, returns: Any) -> bool:
    """Return whether a document survives being decoded as a route's response type, as it is in the client."""
    for kind in get_args(returns) or (returns,):
        with suppress(msgspec.ValidationError):
            if as_json(msgspec.convert(document, kind)) == document:
                return True
    return False


def sizes(value: Any) -> Iterator[int]:
    """Yield the length of every array and object in a document."""
    if isinstance(value, dict | list):
        yield len(value)
        for element in value.values() if isinstance(value, dict) else value:
            yield from sizes(element)


@pytest.mark.parametrize("path", [path for path in GETS if path not in NOT_WALKED])
async def test_response_has_at_most_one_page(replica: Replica, path: str) -> None:
    name = "x1" if path.startswith(("/v1/secrets", "/v1/config-maps")) else "web"
    target = path.format(namespace="default", name=name, node="x1", pool="default", lock="x1")
    query = GETS[path].query
    response = await get(replica, target + "?stale=true" * bool(query and "stale" in query.__struct_fields__))
    assert response.status == 200, response.body
    if path.startswith("/metrics"):
        assert response.body.count(b"\n") < COUNT
    else:
        document = msgspec.json.decode(response.body)
        assert max(sizes(document)) <= PAGE_ITEMS_MAX
        assert is_declared(document, GETS[path].returns)


async def test_exports_are_complete(replica: Replica) -> None:
    whole = await get_json(replica, "/v1/catalog?stale=true")
    assert max(sizes(whole)) > PAGE_ITEMS_MAX, "the check of the other routes can fail"
    assert (len(whole["endpoints"]), len(whole["services"])) == (COUNT, COUNT + 2)
    assert is_declared(whole, CatalogResponse)
    assert not is_declared(whole | {"extra": 1}, CatalogResponse)
    routed = await get_json(replica, "/v1/catalog?stale=true&routed=true")
    assert ("shop" in {service["name"] for service in routed["services"]}, routed["endpoints"]) == (
        False,
        whole["endpoints"],
    )
    assert len(await get_json(replica, "/v1/catalog/prometheus?stale=true")) == 2 * COUNT
    assert len((await get_json(replica, "/v1/catalog/traefik?stale=true"))["http"]["routers"]) == COUNT + 1


class DirectClient(Client):
    """Sends stale reads straight to a replica's API."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(["127.0.0.1:1"], token=TOKEN)
        self.replica = replica
        self._transport.call = self._call

    async def _call(self, method: str, path: str, *_: Any, query: Any = None, **__: Any) -> Any:
        return await get_json(self.replica, f"{path}?{urlencode({**query, 'stale': 'true'})}")


@pytest.mark.parametrize(
    ("method", "arguments", "field", "count"),
    [
        ("nodes.list", (), "nodes", COUNT),
        ("jobs.list", (), "jobs", COUNT + 1),
        ("jobs.get", ("web",), "allocations", COUNT),
        ("services.list", (), "services", COUNT + 2),
        ("services.get", ("default", "shop"), "endpoints", COUNT),
        ("routes.list", (), "routes", COUNT + 1),
        ("network_policies.list", (), "policies", COUNT + 1),
        ("namespaces.list", (), "namespaces", COUNT + 1),
        ("locks.list", (), "locks", COUNT),
        ("volumes.list", (), "volumes", COUNT),
        ("secrets.list", (), "items", COUNT),
        ("config_maps.list", (), "items", COUNT),
    ],
)
async def test_client_follows_the_pages(replica: Replica, method: str, arguments: Any, field: str, count: int) -> None:
    found = await attrgetter(method)(DirectClient(replica))(*arguments)
    assert len(as_json(found)[field]) == len(set(map(repr, as_json(found)[field]))) == count
    assert "next_token" not in as_json(found)


async def test_client_limit_and_prefix(replica: Replica) -> None:
    client = DirectClient(replica)
    job = await client.jobs.get("web", limit=PAGE_ITEMS_MAX + 1)
    assert [allocation.id for allocation in job.allocations] == [f"default/web.{n}" for n in range(PAGE_ITEMS_MAX + 1)]
    assert (job.replicas, "next_token" in as_json(job)) == (COUNT, True)
    assert "next_token" not in as_json(await client.jobs.get("web", limit=COUNT))
    assert [node.id for node in (await client.nodes.list(prefix="x104", limit=3)).nodes] == [
        "x104",
        "x1040",
        "x1041",
    ]


async def test_progress_of_a_large_job_counts_all_allocations(replica: Replica) -> None:
    job = await DirectClient(replica).jobs.get("web", limit=10)
    line = _format_progress(job, job.rollout)
    assert line == f"starting ({COUNT - 1} placed, 1 running)"


async def test_status_counts_the_nodes_that_it_does_not_list(replica: Replica) -> None:
    status = await get_json(replica, "/v1/status?digest=false")
    assert (len(status["nodes"]), "next_token" in status) == (100, True)
    counts = {name: count for name, count in status["node_counts"].items() if count}
    assert counts == {"total": COUNT, "disconnected": COUNT, "allocations": COUNT}
    assert any(f"and {COUNT - 5} more: disconnected" in alert for alert in status["alerts"])


async def test_service_and_route_count_ready_endpoints(replica: Replica) -> None:
    service = await get_json(replica, "/v1/services/default/shop?stale=true&limit=11")
    assert (service["ready"], service["total"]) == (1, COUNT)
    assert [endpoint["allocation"] for endpoint in service["endpoints"]] == [f"default/web.{n}" for n in range(11)]
    assert (await get_json(replica, "/v1/routes/default/web?stale=true"))["backends"][0]["ready"] == 1


@pytest.mark.parametrize(
    ("target", "parameter"),
    [
        ("/v1/nodes?limit=0", "?limit"),
        (f"/v1/nodes?limit={PAGE_ITEMS_MAX + 1}", "?limit"),
        ("/v1/nodes?next_token=nonsense", "?next_token"),
        ("/v1/nodes?next_token=%C3%A9", "?next_token"),
        (f"/v1/nodes?next_token={page_token('jobs', 'a')}", "?next_token"),
        (f"/v1/nodes?next_token={page_token('nodes', 1)}", "?next_token"),
        (f"/v1/jobs/default/web?next_token={page_token('allocations', -5)}", "?next_token"),
    ],
)
async def test_bad_limit_or_token_is_refused(replica: Replica, target: str, parameter: str) -> None:
    problem = await get_json(replica, f"{target}&stale=true")
    assert (problem["status"], parameter in problem["detail"]) == (400, True)


async def test_token_does_not_reveal_other_namespaces(replica: Replica) -> None:
    call = api_call(query=JobsQuery(stale=True, limit=1), caller=Caller(namespaces=("x7", "x9")))
    assert (await JobHandlers(replica.api.services).ls(call)).next_token == page_token("jobs", "x7/api")


async def test_page_ends_at_its_size_limit_and_a_filtered_one_may_be_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(common, "CHUNK_KEYS", 100)
    keys = [f"{number:04}" for number in reversed(range(COUNT))]
    large = await read_page(PageQuery(), "items", keys, lambda _: "x" * (common.PAGE_BYTES_MAX // 2))
    assert large.next_token == page_token("items", "0001")
    empty = await read_page(PageQuery(), "items", keys, lambda _: None)
    assert (empty.items, empty.next_token) == ([], page_token("items", f"{PAGE_ITEMS_MAX - 1:04}"))
