"""Route matching, traffic splits, and the headers that are forwarded."""

from __future__ import annotations

from collections import Counter
from ipaddress import ip_network

import pytest
from msgspec.structs import replace

from scheduler.model.networking.catalog import CatalogUpdate
from skerry.gateway import routing
from skerry.gateway.messages import Rejected, read_request
from skerry.gateway.routing import Table
from skerry.gateway.server import newest_catalog, read_catalog
from tests.support.gateway import catalog_response, incoming

SPLIT = [{"service": "web", "revision": "stable", "weight": 90}, {"service": "web", "revision": "canary", "weight": 10}]


def table_of(routes, ports=None, canaries=(), table=None) -> Table:
    table = table or Table(lambda *change: None)
    list(table.update(read_catalog(catalog_response(routes, ports or {"web": [1]}, canaries))))
    return table


def port_for(table: Table, request) -> int:
    route = table.match(request)
    key = route.hash_key(request)
    return route.choose(route.split(key), key, [], 0.0)[1].address[1]


MATCHES = {
    "any": {},
    "api": {"path": "/api"},
    "api-beta": {"path": "/api/", "headers": {"X-Beta": "1"}},
    "users": {"path": "/api/users"},
    "exact": {"path": "/api", "path_type": "exact"},
    "wild": {"hosts": ["*.example.com"]},
    "shop": {"hosts": ["shop.example.com"], "path": "/cart"},
}


@pytest.mark.parametrize(
    ("path", "headers", "name"),
    [
        ("/apis", {}, "any"),
        ("/api?x=/users", {}, "exact"),
        ("/api/", {}, "api"),
        ("/api/x", {"x-BETA": "1"}, "api-beta"),
        ("/api/x", {"X-Beta": "2"}, "api"),
        ("/api/x", {"X-Beta": "1", "Connection": "x-beta"}, "api"),
        ("/api/users/7", {"X-Beta": "1"}, "users"),
        ("//%61pi;v=1\\users", {}, "users"),
        ("/api", {"Host": "a.b.example.com"}, "wild"),
        ("/", {"Host": "example.com"}, "any"),
        ("/cart", {"Host": "SHOP.example.com.:8080"}, "shop"),
        ("/", {"Host": "shop.example.com"}, "wild"),
        ("http://shop.example.com/cart", {"Host": "other"}, "shop"),
    ],
)
def test_most_specific_route_matches(path, headers, name):
    table = table_of([{"name": name, "match": match} for name, match in MATCHES.items()])
    assert table.match(incoming(path, **headers)).spec.name == name


@pytest.mark.parametrize(
    "path", ["/a/../b", "/a/%2e%2E/b", "/a%2f..%2fb", "/a/..;/b", "/a\\..\\b", "/./b", "*", "/a#b"]
)
def test_ambiguous_path_is_rejected(path):
    with pytest.raises(Rejected) as raised:
        incoming(path)
    assert raised.value.status == 400


@pytest.mark.parametrize("balancer", ["round-robin", "consistent-hash"])
def test_canary_gets_its_weight_however_many_endpoints_it_has(balancer):
    table = table_of([{"backends": SPLIT, "balancer": balancer}], {"web": [1, 2, 3]}, canaries=[3])
    ports = Counter(port_for(table, incoming(peer=str(number))) for number in range(10_000))
    assert ports == pytest.approx({1: 4500, 2: 4500, 3: 1000}, abs=200 if balancer == "consistent-hash" else 0)


def test_backend_without_endpoints_gives_its_share_to_the_others():
    assert port_for(table_of([{"backends": SPLIT[1:]}]), incoming()) == 1
    backends = [{"service": "gone", "weight": 9}, {"service": "web"}, {"service": "off", "weight": 0}]
    table = table_of([{"backends": backends}], {"web": [1], "off": [2]})
    assert {port_for(table, incoming()) for _ in range(20)} == {1}


def test_node_weights_and_the_hash_header_reach_the_balancer():
    table = table_of([{"balancer": "weighted", "node_weights": {"a2": 3}}], {"web": [1, 2]})
    assert Counter(port_for(table, incoming()) for _ in range(8)) == {1: 2, 2: 6}
    table = table_of([{"balancer": "consistent-hash", "hash_header": "User"}], {"web": [1, 2]})
    assert len({port_for(table, incoming(peer=str(number), user="ada")) for number in range(20)}) == 1
    assert len({port_for(table, incoming(user=str(number))) for number in range(20)}) == 2


def test_route_change_resets_neither_limiters_nor_breakers():
    route = {"rate_limits": [{"requests": 1}], "breaker": {"connect_failures": 1}}
    table = table_of([route])
    table.match(incoming()).limit(incoming(), 0.0)
    (target,) = table.match(incoming()).targets.values()
    target.breaker.finish(target.breaker.start(0.0), "unreachable", 0.0)
    table_of([route | {"priority": "high"}], {"web": [1, 2]}, table=table)
    assert {port_for(table, incoming()) for _ in range(4)} == {2}
    with pytest.raises(Rejected, match="rate limit"):
        table.match(incoming()).limit(incoming(), 0.0)


def test_rejected_request_counts_against_no_limit():
    route = table_of([{"rate_limits": [{"requests": 2}, {"requests": 1, "per": "client"}]}]).match(incoming())
    route.limit(incoming(peer="a"), 0.0)
    with pytest.raises(Rejected):
        route.limit(incoming(peer="a"), 0.0)
    route.limit(incoming(peer="b"), 0.0)


@pytest.mark.parametrize(
    ("peer", "client", "expected"),
    [
        ("192.0.2.1", "192.0.2.1", b"For: 192.0.2.1\r\nX-Forwarded-Proto: http\r\n"),
        ("10.0.0.1", "2.2.2.2", b"For: 1.1.1.1, 2.2.2.2, 10.0.0.2, 10.0.0.1\r\nX-Forwarded-Proto: https\r\n"),
    ],
)
def test_forwarding_headers_are_believed_only_from_a_trusted_proxy(peer, client, expected):
    headers = [
        (b"X-Forwarded-For", b"1.1.1.1, 2.2.2.2, 10.0.0.2"), (b"X-Forwarded-Proto", b"https"),
        (b"X_Forwarded_For", b"forged"),
    ]  # fmt: skip
    request = read_request("GET", "/", (1, 1), headers, peer, tls=False, trusted=[ip_network("10.0.0.0/8")])
    assert request.client == client
    assert expected in request.head
    assert request.head.lower().count(b"forwarded") == 3


@pytest.mark.parametrize(("committed_index", "routes"), [(0, ["default/web"]), (9, [])])
def test_replica_without_a_quorum_cannot_roll_the_catalog_back(committed_index: int, routes: list[str]) -> None:
    known, forked = replace(catalog_response([{}], {"web": [1]}), index=9), catalog_response([], {"kiosk": [2]})
    overlay = CatalogUpdate(0, 0, services=forked.services, endpoints=forked.endpoints)
    forked = replace(forked, index=1 << 52, committed_index=committed_index, overlay=overlay)
    catalog = read_catalog(newest_catalog(known, forked))
    assert list(catalog.routes) == routes
    assert sorted(catalog.endpoints) == ["default/kiosk", *routes]


def test_routes_of_a_namespace_share_a_budget_of_endpoints_and_are_updated_one_at_a_time(monkeypatch):
    monkeypatch.setattr(routing, "NAMESPACE_TARGETS_MAX", 203)
    routes = [*({"name": f"r{n}"} for n in range(20)), {"name": "small", "backends": [{"service": "small"}]}]
    catalog = read_catalog(catalog_response(routes, {"web": range(1, 101), "small": [101, 102, 103]}))
    table = Table(lambda *change: None)
    sizes = [len(route.targets) for route in table.update(catalog) if route is not None]
    assert (sorted(sizes), table.incomplete) == ([3] + [10] * 20, {"default"})
    assert not any(table.update(catalog)), "no route has changed"


def test_endpoint_cannot_create_a_time_series_for_every_status():
    route = table_of([{}]).routes["default/web"]
    for status in range(200, 600):
        route.count_response(status)
    assert (len(route.responses), route.responses.total(), route.responses["5xx"]) == (
        routing.STATUSES_MAX + 4,
        400,
        100,
    )
