"""Firewall rules and DNS in a real kernel: two nodes on one machine, and another machine next to it.

The workloads only sleep. The tests open sockets in their network namespaces.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import dns.message
import dns.query
import dns.rcode
import pytest
from msgspec.structs import replace

from agents.hooks import Launch, PrestartFailed
from agents.network import manager
from agents.network.manager import NodeNetwork
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import bridge_name
from agents.settings import AgentSettings
from chaos.backends.netns.namespaces import Namespace
from scheduler.model.catalog import CatalogUpdate, Endpoint, Policy, Service, ServicePort
from scheduler.model.types import IngressRule, PortMapping
from tests.integration.sandbox_rig import CLUSTER, Rig, assignment, until
from tests.support.isolated_cluster import isolated_network

pytestmark = [pytest.mark.root, pytest.mark.netns]

HERE, THERE, STRANGER, VIP = "198.18.0.1", "198.18.0.2", "198.18.0.3", "242.64.0.1"
PORTS = (PortMapping("http", "TCP", 80, 61000), PortMapping("echo", "UDP", 7, 61001))
SERVICE = Service(
    "n", "web", VIP, (ServicePort(port=80, node_port=30080), ServicePort(port=7, protocol="UDP")), ("n/web",)
)
TIMEOUT_S, SILENCE_S = 5.0, 0.2


class Place:
    """A network namespace in which the test opens sockets."""

    def __init__(self, namespace: Namespace, cleanup: contextlib.ExitStack, address: str = "") -> None:
        self.namespace = cleanup.enter_context(contextlib.closing(namespace))
        self.address, self._cleanup = address, cleanup

    def socket(self, kind: int = socket.SOCK_STREAM, port: int = 0, address: str = "") -> socket.socket:
        with self.namespace.entered():
            made = self._cleanup.enter_context(socket.socket(type=kind))
        made.settimeout(TIMEOUT_S)
        made.bind((address, port))
        if port and kind == socket.SOCK_STREAM:
            made.listen()
        return made

    def connect(self, address: str, port: int, source: str = "", timeout_s: float = TIMEOUT_S) -> str:
        client = self.socket(address=source)
        client.settimeout(timeout_s)
        return {0: "open", errno.ECONNREFUSED: "refused", errno.EAGAIN: "dropped"}[client.connect_ex((address, port))]


class Node:
    def __init__(self, rig: Rig, cleanup: contextlib.ExitStack) -> None:
        self.rig, self._cleanup = rig, cleanup
        self.gateway = ""

    async def start_agent(self, **settings: Any) -> None:
        self.network = NodeNetwork(
            AgentSettings(
                node=self.rig.node, directory=self.rig.directory, cluster=CLUSTER, replicas=(), token="", address=HERE,
                **settings,
            )
        )  # fmt: skip
        await self.network.attach(self.rig.client.hello.bridge_error)
        self._task = asyncio.create_task(self.network.run())

    async def stop_agent(self) -> None:
        await self.network.freeze()
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.network.aclose()

    async def run(self, allocation: str, ports: tuple[PortMapping, ...] = (), **labels: str) -> Place:
        launch = Launch.of(replace(assignment(allocation, "sleep", "100"), ports=ports, labels=tuple(labels.items())))
        await self.network.prestart(launch)
        record = await self.rig.client.start(launch.assignment, launch=launch)
        assert record.exit is None
        self.gateway = str(self.network._subnet[1])
        return Place(Namespace(f"/proc/{record.pid}/ns/net"), self._cleanup, record.address)

    def endpoint(self, allocation: str) -> Endpoint:
        return Endpoint(allocation, 1, f"242.64.1.{allocation[-1]}", self.rig.node, HERE, PORTS, ready=True)


class World:
    def __init__(self, nodes: list[Node], cleanup: contextlib.ExitStack) -> None:
        self.nodes = nodes
        self.machine = Place(Namespace("/proc/thread-self/ns/net"), cleanup)
        self.outside = Place(Namespace.create(), cleanup)
        self._index = 0
        shell(
            f"ip link add eth0 up type veth peer name eth0 netns {self.outside.namespace.path} && "
            f"ip address add {HERE}/24 dev eth0"
        )
        with self.outside.namespace.entered():
            shell(f"ip link set eth0 up && for a in {THERE} {STRANGER}; do ip address add $a/24 dev eth0; done")

    async def publish(self, *endpoints: Endpoint, **more: Any) -> None:
        self._index += 1
        for node in self.nodes:
            node.network.on_catalog(CatalogUpdate(0, self._index, services=(SERVICE,), endpoints=endpoints, **more))
            await node.network._update()
            assert node.network.problems == []


def shell(command: str) -> str:
    return subprocess.run(["sh", "-c", command], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def isolated(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(manager, "CHECK_INTERVAL_S", 0.1)
    with isolated_network():
        yield


@pytest.fixture
async def world(isolated: None, make_rig: Callable[..., Rig]) -> AsyncIterator[World]:
    with contextlib.ExitStack() as cleanup:
        made = World([Node(make_rig(), cleanup), Node(make_rig(), cleanup)], cleanup)
        await asyncio.gather(*(node.rig.connect() for node in made.nodes))
        for node in made.nodes:
            await node.start_agent()
        yield made
        for node in made.nodes:
            assert firewall.forwarding()["eth0"] != "0", "the last node turns it off"
            await node.stop_agent()
            await node.rig.client.shutdown(stop_workloads=True)
            assert bridge_name(CLUSTER, node.rig.node) not in shell("nft list ruleset; ip link; ls /run/skerry/network")
        assert firewall.forwarding() == {"lo": "0", "eth0": "0"}


async def test_every_caller_reaches_ports_and_virtual_ips(world: World) -> None:
    first, second = world.nodes
    web, near, far = await first.run("n/web.0", PORTS), await first.run("n/near.0"), await second.run("n/far.0")
    web.socket(port=80)
    echo = web.socket(socket.SOCK_DGRAM, 7)
    assert near.connect(VIP, 80) == world.machine.connect(VIP, 80) == "refused"
    await world.publish(first.endpoint("n/web.0"))
    for caller in (web, near, far, world.machine):
        for destination in ((VIP, 80), ("242.64.1.0", 80), (HERE, 61000), (HERE, 30080)):
            assert caller.connect(*destination) == "open", (caller.address, destination)
        assert caller.connect(VIP, 81) == "refused"
    for caller, address in ((world.machine, "127.0.0.1"), (world.outside, HERE)):
        assert caller.connect(address, 61000) == caller.connect(address, 30080) == "open"
        client = caller.socket(socket.SOCK_DGRAM)
        client.sendto(b"ping", (address, 61001))
        echo.sendto(*echo.recvfrom(9))
        assert client.recvfrom(9) == (b"ping", (address, 61001))
    with pytest.raises(PrestartFailed, match="port 61000 of this node: already in use"):
        await second.run("n/web.1", PORTS)

    remote = world.outside.socket(port=61000)
    await world.publish(Endpoint("n/web.1", 1, "242.64.1.1", "remote", THERE, PORTS, ready=True))
    for caller, destination in ((near, (VIP, 80)), (world.machine, (VIP, 80)), (world.outside, (HERE, 30080))):
        assert caller.connect(*destination) == "open"
        connection, (source, _) = remote.accept()
        connection.close()
        assert source == HERE

    with world.outside.namespace.entered():
        shell(f"ip route add default via {HERE}")
    assert world.outside.connect(web.address, 80, timeout_s=SILENCE_S) == "dropped", "only through published ports"


async def test_policy_holds_on_every_path(world: World) -> None:
    first, second = world.nodes
    remote = Endpoint("n/web.1", 1, "242.64.1.1", "remote", THERE, PORTS, ready=False)
    policy = Policy("n/web", (IngressRule("n", {"role": "api"}, ("http",)),))
    await world.publish(first.endpoint("n/web.0"), remote, policies=(policy,), nodes=(("remote", THERE),))
    web = await first.run("n/web.0", PORTS)
    for place, port in ((web, 80), (web, 81), (world.outside, 61000), (world.outside, 61005), (world.outside, 443)):
        place.socket(port=port)
    paths = [(VIP, 80), ("242.64.1.0", 80), ("242.64.1.1", 80), (HERE, 61000), (HERE, 30080), (THERE, 61000)]
    for node in (second, first):
        allowed = await node.run("n/api.0", role="api")
        denied = [await node.run("n/other.0"), await node.run("m/api.0", role="api")]
        for path in (*paths, (node.gateway, 61000), *([(web.address, 80)] if node is first else [])):
            assert [each.connect(*path) for each in (allowed, *denied)] == ["open", "refused", "refused"], path
    assert allowed.connect(web.address, 81) == "refused", "the rule names one port"
    assert (allowed.connect(THERE, 443), allowed.connect(THERE, 61005)) == ("open", "refused"), "61005 is unknown"
    assert world.outside.connect(HERE, 61000, THERE) == "open"
    assert world.outside.connect(HERE, 61000, STRANGER, SILENCE_S) == "dropped"
    assert world.outside.connect(HERE, 30080, THERE, SILENCE_S) == "dropped"

    # Even a workload that could configure its own network cannot use another's address or the node's loopback.
    listener = world.machine.socket(socket.SOCK_DGRAM, 9000)
    with denied[0].namespace.entered():
        shell(
            f"ip address add {allowed.address} dev eth0 && ip address del 127.0.0.1/8 dev lo && "
            "echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet"
        )
    denied[0].socket(socket.SOCK_DGRAM, address=allowed.address).sendto(b"spoofed", (first.gateway, 9000))
    honest = denied[0].socket(socket.SOCK_DGRAM, address=denied[0].address)
    honest.sendto(b"loopback", ("127.0.0.1", 9000))
    honest.sendto(b"honest", (first.gateway, 9000))
    assert listener.recv(9) == b"honest"


async def test_rules_and_names_survive_updates_restarts_and_flushes(world: World) -> None:
    first, second = world.nodes
    old, new = await first.run("n/web.0", PORTS), world.outside
    client = await second.run("n/client.0")
    await world.publish(first.endpoint("n/web.0"))
    listener, connection, flow = old.socket(port=80), client.socket(), client.socket(socket.SOCK_DGRAM)
    old_echo, new_echo = old.socket(socket.SOCK_DGRAM, 7), new.socket(socket.SOCK_DGRAM, 61001)
    connection.connect((VIP, 80))
    flow.sendto(b"one", (VIP, 7))
    assert old_echo.recv(9) == b"one"
    await world.publish(Endpoint("n/web.1", 1, "242.64.1.1", "remote", THERE, PORTS, ready=True))

    def moved() -> bool:
        flow.sendto(b"two", (VIP, 7))
        with contextlib.suppress(TimeoutError):
            return new_echo.recv(9) == b"two"
        return False

    new_echo.settimeout(0.01)
    await until(moved, "the UDP flow moves to the new endpoint")
    new.socket(port=61000)
    await second.stop_agent()
    assert client.connect(VIP, 80) == "open"
    await second.start_agent()
    connection.sendall(b"still here")
    with listener.accept()[0] as accepted:
        assert accepted.recv(99) == b"still here"
    shell("nft flush ruleset")
    await until(lambda: client.connect(VIP, 80, timeout_s=0.05) == "open", "the rules are repaired")

    def lookup(name: str, ask: Callable[..., dns.message.Message]) -> dns.message.Message:
        with client.namespace.entered():
            return ask(dns.message.make_query(name, "A"), second.gateway, timeout=TIMEOUT_S)

    for ask in (dns.query.udp, dns.query.tcp):
        assert str((await asyncio.to_thread(lookup, "web", ask)).answer[0][0]) == VIP
        assert (await asyncio.to_thread(lookup, "example.test", ask)).rcode() == dns.rcode.SERVFAIL
    with new.namespace.entered():
        shell(f"ip route add default via {HERE}")
    assert new.connect(second.gateway, manager.DNS_PORT, timeout_s=SILENCE_S) == "dropped", "not an open resolver"


async def test_blocking_firewall_is_reported_and_opened_on_request(world: World) -> None:
    node = world.nodes[0]
    workload = await node.run("n/out.0")
    world.outside.socket(port=443)
    shell("iptables -P FORWARD DROP")
    await until(lambda: "agent.open_firewall" in "".join(node.network.problems), "the remedy is reported")
    assert workload.connect(THERE, 443, timeout_s=SILENCE_S) == "dropped"
    await node.stop_agent()
    await node.start_agent(open_firewall=True)
    assert node.network.problems == []
    assert workload.connect(THERE, 443) == "open"
