"""DNS answers from the catalog, and the server's limits."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from ipaddress import IPv4Network

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import pytest

from agents.network.dns import server as dns_server
from agents.network.dns.answers import Zone
from agents.network.dns.resolver_launcher import listen
from agents.network.dns.server import DnsServer
from scheduler.model.networking.catalog import CatalogUpdate, Endpoint, JobEntry, Service, ServicePort
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import PortMapping

PORT = (ServicePort(name="main", port=80, target_port=6379),)
MAPPING = (PortMapping("", "TCP", 6379, 61000),)
ZONE = Zone("10.192.0.1")
ZONE.update(
    CatalogUpdate(
        0,
        1,
        services=(
            Service("shop", "redis", "242.64.0.1", PORT, ("shop/redis",)),
            Service("shop", "peers", "", PORT, ("shop/redis",)),
            Service("data", "many", "", (), ("data/many",)),
        ),
        endpoints=(
            *(Endpoint(f"shop/redis.{n}", 1, f"10.192.1.{n}", "a", "", MAPPING, ready=n < 2) for n in range(3)),
            *(Endpoint(f"data/many.{n}", 1, f"10.192.2.{n}", "a", "", MAPPING, ready=True) for n in range(100)),
            *(Endpoint(f"shop/zk.{n}", 1, f"10.192.3.{n}", "a", "", (), ready=n > 0) for n in range(2)),
            Endpoint("shop/zk.1", 9, "10.192.3.9", "lost", "", (), ready=False, terminating=True),
            Endpoint("shop/zk.2", 1, "", "a", "", MAPPING, ready=False),
            Endpoint("shop/local.0", 1, "127.0.0.1", "a", "127.0.0.1", (), ready=True),
            Endpoint(f"shop/{'x' * 63}.0", 1, "10.192.4.4", "a", "", (), ready=True),
        ),
        jobs=(JobEntry("shop/zk", subdomain="ensemble"),),
        network=ClusterNetwork(),
    )
)
LONG = "shop.svc.cluster.local."


def resolve(query: dns.message.Message, client: str = "") -> dns.message.Message | None:
    return ZONE.answer(query, "shop")


@pytest.mark.parametrize(
    ("name", "topic"),
    [
        *((name, "shop/redis") for name in ("ReDiS", "redis.shop.svc", "redis-0.redis", f"_main._tcp.redis.{LONG}")),
        ("many.data", "data/many"),
        ("my_db", "shop/my-db"),
        ("any.alias.example", "shop:docker"),
        ("1.1.192.10.in-addr.arpa", "10.192.1.1"),
    ],
)
def test_query_has_the_topic_of_its_answer(name: str, topic: str) -> None:
    assert topic in ZONE.topics(dns.message.make_query(name, "A"), "shop")


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        *((name, "A", ["242.64.0.1"]) for name in ("redis", "ReDiS.shop", "redis.shop.svc", f"redis.{LONG}")),
        ("redis-2.redis", "A", ["10.192.1.2"]),
        (f"redis-0.peers.{LONG}", "A", ["10.192.1.0"]),
        ("peers", "A", ["10.192.1.0", "10.192.1.1"]),
        ("_main._tcp.redis", "SRV", [f"0 100 80 redis.{LONG}"]),
        (f"_main._tcp.peers.{LONG}", "SRV", [f"0 100 6379 redis-{n}.peers.{LONG}" for n in (0, 1)]),
        *((name, "AAAA", []) for name in ("redis", f"redis-0.redis.{LONG}", LONG, "cluster.local")),
        *((name, "A", "NXDOMAIN") for name in ("many", f"redis-3.redis.{LONG}", f"x.org.{LONG}", "x.cluster.local")),
        (f"_main._udp.redis.{LONG}", "SRV", "NXDOMAIN"),
        *((f"{address}.in-addr.arpa", "PTR", "NXDOMAIN") for address in ("2.0.192.10", "2.0.64.242")),
        ("1.0.64.242.in-addr.arpa", "PTR", [f"redis.{LONG}"]),
        ("2.1.192.10.in-addr.arpa", "PTR", [f"redis-2.redis.{LONG}"]),
        ("0.3.192.10.in-addr.arpa", "PTR", [f"zk-0.ensemble.{LONG}"]),
        ("4.4.192.10.in-addr.arpa", "PTR", "SERVFAIL"),
        *((name, "A", ["10.192.3.0"]) for name in ("zk-0.ensemble", "zk-0.zk", "10-192-3-0.shop.pod.cluster.local")),
        *((name, "A", ["10.192.3.1"]) for name in ("zk", "zk-1.ensemble")),
        *((f"{name}.{LONG}", "A", "NXDOMAIN") for name in ("zk-2.zk", "zk-0.redis", "redis-0.ensemble")),
        ("8-8-8-8.shop.pod.cluster.local", "A", "NXDOMAIN"),
        ("local", "A", ["10.192.0.1"]),
        *((name, "A", "forwarded") for name in ("example.org", "redis.data", "1.2.0.192.in-addr.arpa", ".")),
    ],
)
def test_query_gets_the_expected_records_or_is_forwarded(name: str, kind: str, expected: list[str] | str) -> None:
    response = resolve(dns.message.make_query(name, kind))
    if response is None:
        assert expected == "forwarded"
    elif response.rcode():
        assert expected == dns.rcode.to_text(response.rcode())
    else:
        assert expected == sorted(str(record) for rrset in response.answer for record in rrset)


def test_names_follow_deltas() -> None:
    zone = Zone("")

    def answers() -> list[list[str]]:
        queries = (("db-0.db", "A"), ("db", "A"), ("2.0.192.10.in-addr.arpa", "PTR"))
        responses = (zone.answer(dns.message.make_query(*query), "shop") for query in queries)
        return [
            [str(record) for rrset in response.answer for record in rrset] if response else [] for response in responses
        ]

    first, moved = (Endpoint("shop/db.0", n, f"10.192.{n}.2", "a", "", (), ready=True) for n in (0, 1))
    zone.update(CatalogUpdate(0, 1, endpoints=(first,), network=ClusterNetwork()))
    assert answers() == [[first.address], [first.address], [f"db-0.db.{LONG}"]]
    zone.update(CatalogUpdate(0, 2, 1, endpoints=(moved,), gone_endpoints=(("shop/db.0", 0),)))
    assert answers() == [[moved.address], [moved.address], []]
    zone.update(CatalogUpdate(0, 3))
    assert answers() == [[], [], []]


def test_hostname_follows_its_job() -> None:
    zone, query = Zone("10.192.0.1"), dns.message.make_query(f"primary.members.{LONG}", "A")
    endpoint = Endpoint("shop/db.0", 1, "10.192.1.1", "a", "", (), ready=True)
    zone.update(CatalogUpdate(0, 1, endpoints=(endpoint,), jobs=(JobEntry("shop/db", (), "members", "primary"),)))
    assert "10.192.1.1" in str(zone.answer(query, "shop"))
    zone.update(CatalogUpdate(0, 2, since=1, jobs=(JobEntry("shop/db", (), "members", "other"),)))
    assert "NXDOMAIN" in str(zone.answer(query, "shop"))


async def test_server_truncates_responses_ignores_unknown_clients_and_limits_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dns_server, "TASKS_PER_CLIENT_MAX", 1)
    server = DnsServer(*listen("127.0.0.1", 0), IPv4Network("127.0.0.1/32"), resolve, ["127.0.0.1"])
    where, query = ("127.0.0.1", server.port), dns.message.make_query("many.data", "A")
    with socket.socket(type=socket.SOCK_DGRAM) as stranger, socket.socket(type=socket.SOCK_DGRAM) as vandal:
        stranger.bind(("127.0.0.2", 0))
        stranger.sendto(query.to_wire(), where)
        for size in range(len(query.to_wire())):
            vandal.sendto(query.to_wire()[:size], where)
        assert (await dns.asyncquery.udp(query, where[0], 5, server.port)).flags & dns.flags.TC
        with pytest.raises(BlockingIOError):
            stranger.recv(512, socket.MSG_DONTWAIT)
    reader, writer = await asyncio.open_connection(*where)
    excess, other = await asyncio.open_connection(*where)
    with contextlib.closing(writer), contextlib.closing(other):
        assert await excess.read() == b""
        writer.write(query.to_wire(prepend_length=True))
        wire = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        assert len(dns.message.from_wire(wire).answer[0]) == 100
    await server.close()


async def test_one_namespace_cannot_take_all_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_server, "TASKS_PER_NAMESPACE_MAX", 2)
    namespaces = {"127.0.0.2": "greedy", "127.0.0.3": "greedy", "127.0.0.4": "greedy", "127.0.0.5": "other"}
    server = DnsServer(*listen("127.0.0.1", 0), IPv4Network("127.0.0.0/24"), resolve, (), namespaces.__getitem__)
    is_served = []
    with contextlib.ExitStack() as stack:
        for client in namespaces:
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port, local_addr=(client, 0))
            stack.callback(writer.close)
            writer.write(dns.message.make_query("redis", "A").to_wire(prepend_length=True))
            try:
                is_served.append(bool(await reader.read(1)))
            except ConnectionResetError:
                is_served.append(False)
    assert is_served == [True, True, False, True]
    await server.close()


async def test_query_that_is_expensive_to_parse_is_not_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    plain = dns.message.make_query("redis", "A", use_edns=0, pad=128).to_wire()
    assert dns_server._parse(plain) is not None
    monkeypatch.delattr(dns.message, "from_wire")
    question = b"\1a" * 126 + b"\0\0\1\0\1"
    assert dns_server._parse(b"\0\1\0\0\0\x29" + bytes(6) + question + b"\xc0\x0c\0\1\0\1" * 40) is None
    assert dns_server._parse(plain + bytes(dns_server.QUERY_BYTES_MAX)) is None


async def test_flood_of_slow_queries_does_not_block_the_event_loop() -> None:
    answered = []

    def slow(query: dns.message.Message, client: str) -> dns.message.Message | None:
        time.sleep(dns_server.WAKE_S_MAX)
        answered.append(query)
        return resolve(query)

    server = DnsServer(*listen("127.0.0.1", 0), IPv4Network("127.0.0.1/32"), slow)
    where, query = ("127.0.0.1", server.port), dns.message.make_query("redis", "A")
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection(where)) for _ in range(8)]
        while len(server._tasks) < len(connections):  # noqa: ASYNC110
            await asyncio.sleep(0)
        for connection in connections:
            connection.send(query.to_wire(prepend_length=True))
            stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).sendto(query.to_wire(), where)
        async with asyncio.timeout(30):
            while (before := len(answered)) < 2 * len(connections):
                await asyncio.sleep(0)
                assert len(answered) - before <= 2, "one over UDP and one over TCP"
    await server.close()


def test_query_looks_at_a_bounded_part_of_a_large_service(monkeypatch: pytest.MonkeyPatch) -> None:
    ports = tuple(ServicePort(port=number) for number in range(1, 65))
    mappings = tuple(PortMapping("", "TCP", 1000 + number, 61000) for number in range(64))
    endpoints = tuple(Endpoint(f"shop/big.{n}", 1, "10.192.1.1", "a", "", mappings, ready=True) for n in range(5000))
    zone, looked_at = Zone(""), []
    zone.update(CatalogUpdate(0, 1, services=(Service("shop", "big", "", ports, ("shop/big",)),), endpoints=endpoints))
    monkeypatch.setattr(Service, "publishes", lambda _, endpoint, fallback: not looked_at.append(endpoint))
    assert zone.answer(dns.message.make_query("big", "A"), "shop").answer
    assert len(looked_at) < 1100


@pytest.mark.parametrize("name", ["db", "primary.db"])
def test_name_falls_back_to_last_known_endpoints_while_none_is_ready(name: str) -> None:
    lost = Endpoint("shop/db.0", 1, "10.192.0.2", "a", "", (), ready=False, terminating=True, last_known=True)
    ready = Endpoint("shop/db.1", 1, "10.192.1.2", "b", "", (), ready=True)
    zone = Zone("")
    for endpoints in ((lost,), (lost, ready)):
        zone.update(CatalogUpdate(0, 1, endpoints=endpoints, jobs=(JobEntry("shop/db", hostname="primary"),)))
        response = zone.answer(dns.message.make_query(name, "A"), "shop")
        assert [str(record) for record in response.answer[0]] == [endpoints[-1].address]
