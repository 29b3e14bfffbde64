"""HTTP routes in the replicated state: validation, host ownership, limits and the catalog."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from scheduler.errors import JobFileError, RouteInvalid
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.routes import parse_route
from scheduler.model import commands
from scheduler.model.networking.routes import Backend
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import job

ROUTE: dict[str, Any] = {"name": "web", "backends": [{"service": "web"}]}


def put(
    world: SchedulerWorld, namespace: str, *hosts: str, operator: bool = False, path: str = "/", **fields: Any
) -> str:
    spec = parse_route(ROUTE | {"namespace": namespace, "match": {"hosts": hosts, "path": path}} | fields)
    result = world.apply(commands.PutRoute(spec, () if operator else (namespace,)))
    return str(result.code or result.outcome)


@pytest.mark.parametrize(
    ("change", "field", "hint"),
    [
        ({"backend": []}, "backend", "did you mean backends?"),
        ({"command": ["x"]}, "command", "skerry run"),
        ({"apiVersion": "v1"}, "apiVersion", "Kubernetes"),
        ({"backends": [{}]}, "backends[0].service", "add it"),
        ({"backends": [{"service": "other/web"}]}, "backends[0].service", "DNS label"),
        ({"backends": [{"service": "web", "weight": -1}]}, "backends[0].weight", "gateway.md"),
        ({"backends": [{"service": "web", "revision": "new"}]}, "backends[0].revision", "canary, stable"),
        ({"match": {"hosts": ["a:80"]}}, "match.hosts[0]", "without a port"),
        ({"match": {"headers": {"a b": "c"}}}, "match.headers", "header name"),
        ({"match": {"headers": {"Host": "a"}}}, "match", "gateway.md"),
        ({"rate_limits": [{"requests": 1, "per": "header", "header": "X-Forwarded-For"}]}, "rate_limits[0]", "gateway"),
        ({"rate_limits": [{"requests": 1, "per": "header"}]}, "rate_limits[0]", "gateway.md"),
    ],
)
def test_invalid_route_is_reported_with_its_field_and_a_hint(change: dict[str, Any], field: str, hint: str) -> None:
    with pytest.raises(RouteInvalid) as caught:
        parse_route(ROUTE | change)
    assert caught.value.details["field"] == field
    assert caught.value.message.startswith(field)
    assert hint in (caught.value.hint or "")


def test_route_that_is_submitted_as_a_job_is_recognised() -> None:
    with pytest.raises(JobFileError, match="looks like a route"):
        resolve_object(ROUTE)


@pytest.mark.parametrize(
    ("theirs", "ours", "outcome"),
    [
        ("a.test", "a.test", "host-taken"),
        ("*.a.test", "x.y.a.test", "host-taken"),
        ("*.a.test", "*.x.a.test", "host-taken"),
        ("x.a.test", "*.test", "host-taken"),
        ("*.a.test", "a.test", "created"),
        ("*.a.test", "xa.test", "created"),
    ],
)
def test_host_belongs_to_the_namespace_that_routes_it(theirs: str, ours: str, outcome: str) -> None:
    world = SchedulerWorld()
    put(world, "bank", theirs)
    assert put(world, "shop", "shop.example", ours, path="/login") == outcome
    world.apply(commands.RemoveRoute("bank", "web"))
    assert put(world, "shop", ours) != "host-taken"


def test_operator_can_share_a_host_but_its_namespaces_cannot_extend_their_shares() -> None:
    world = SchedulerWorld()
    put(world, "bank", "a.test")
    assert put(world, "shop", "a.test", operator=True) == "host-taken"
    assert put(world, "shop", "a.test", operator=True, path="/shop") == "created"
    assert put(world, "shop", "a.test", path="/shop", priority="low") == "replaced"
    kept = world.state.store.routes.named.get("shop/web")
    assert put(world, "shop", "a.test", path="/login") == "host-taken"
    assert put(world, "shop") == "hosts-required"
    assert world.state.store.routes.named.get("shop/web") == kept


def test_routes_are_limited_in_number_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, "routes", cluster=2, share=1)
    world = SchedulerWorld()
    assert [put(world, "a", "a.test", name=name) for name in "xy"] == ["created", "over-limit"]
    assert [put(world, name, f"{name}.test") for name in "bc"] == ["created", "over-limit"]
    assert put(world, "b", "new.test") == "replaced"
    limit = {"requests": 1, "per": "header", "header": "T", "shares": {f"{n:0200}": 1 for n in range(100)}}
    assert put(world, "b", "b.test", rate_limits=[limit]) == "bad-route"


def test_route_change_wakes_catalog_readers_but_sends_nothing_to_agents() -> None:
    world = SchedulerWorld("a1")
    feed = CatalogFeed(world.state)
    cursor = Cursor()
    assert list(feed.updates(1, cursor))
    put(world, "shop", "a.test")
    assert list(feed.updates(1, cursor)) == []
    assert (list(feed.catalog.routes), feed.catalog.index) == (["shop/web"], world.state.index)


def test_only_routed_services_wake_gateways() -> None:
    world = SchedulerWorld("a1")
    feed = CatalogFeed(world.state)
    put(world, "default", "a.test")
    feed.refresh()
    for name in ("other", "web"):
        for change in (partial(world.submit, job(name)), world.schedule, partial(world.stop, name)):
            change()
            feed.refresh()
            assert (feed.routed_index == world.state.index) == (name == "web")


@pytest.mark.parametrize("ending", ["promote", "resubmit"])
def test_endpoints_are_canaries_until_they_are_promoted(ending: str) -> None:
    world = SchedulerWorld("a1", "a2")
    feed = CatalogFeed(world.state)

    def submit(command: str) -> None:
        strategy = {"canary": 1, "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
        job = {"name": "web", "command": [command], "replicas": 3, "ports": [{"containerPort": 80}]}
        world.submit(resolve_object(job | {"strategy": strategy}))

    def ready(revision: Any) -> list[str]:
        feed.refresh()
        return [
            endpoint.hostname
            for endpoint, _ in feed.catalog.targets("default", Backend(service="web", revision=revision))
        ]

    submit("v1")
    world.schedule()
    for ordinal in range(3):
        world.runs(f"default/web.{ordinal}")
    assert ready("canary") == []
    world.now_ms += 60_000
    submit("v2")
    world.ends("default/web.0")
    world.schedule()
    world.runs("default/web.0")
    assert (ready("canary"), ready("stable"), len(ready(None))) == (["web-0"], ["web-1", "web-2"], 3)
    if ending == "promote":
        world.apply(commands.PromoteJob("default", "web", 2, world.now_ms))
        assert (ready("canary"), ready("stable")[0]) == ([], "web-0")
    else:
        submit("v1")
        assert ready("stable") == ["web-1", "web-2"]
