"""Measure each network fault in a real kernel, on two nodes that share a network namespace or have one each.

A workload is only a network namespace in which the test opens sockets. Each node's agent is a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import socket
import statistics
import struct
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import pytest
from msgspec.structs import replace

from agents.faults.packets import PacketFaults
from agents.faults.protocol import RELAY, HostPort, NetworkFault
from agents.network import host, netfilter
from agents.network.manager import NodeNetwork
from agents.prestart.hooks import Launch
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import Bridge, VethConfig, configure_namespace
from agents.settings import AgentSettings
from chaos.backends.netns.namespaces import Namespace
from cluster.faults.effects import LinkEffect, Pair
from scheduler.model.networking.catalog import CatalogUpdate, Endpoint, Policy, Service, ServicePort
from scheduler.model.networking.network import NodeSubnet
from scheduler.model.types import NetworkRule, PortMapping
from testbed.clusters.isolated_cluster import isolated_network
from testbed.sandboxer.rig import CLUSTER, assignment
from tests.support.agents.network import HERE, NETWORK, SILENCE_S, THERE, TIMEOUT_S, VIP, SocketNamespace, shell

pytestmark = [pytest.mark.root, pytest.mark.netns]

CLIENT, NEAR, FAR = "n/client.0", "n/near.0", "n/far.0"
PORT = 7
HOST_PORT, NODE_PORT = 7007, 30007
PORTS = PortMapping("", "TCP", PORT, HOST_PORT), PortMapping("", "UDP", PORT, HOST_PORT)
SERVICE_PORTS = tuple(ServicePort(port=PORT, protocol=port.protocol, node_port=NODE_PORT) for port in PORTS)
SERVICE = Service("n", "far", VIP, SERVICE_PORTS, ("n/far",))
CUT = LinkEffect(cut=True)
SO_TIMESTAMPNS = 35
T = TypeVar("T")
both_layouts = pytest.mark.parametrize("_world", ["separate", "shared"], indirect=True)
separate_layout = pytest.mark.parametrize("_world", ["separate"], indirect=True)


class Node:
    def __init__(self, number: int, address: str, namespace: Namespace, directory: Path) -> None:
        self.name, self.address, self.namespace = f"t{os.getpid()}-p{number}", address, namespace
        self.subnet, self.gateway, self.bridge = (
            NETWORK.subnet(number),
            f"10.200.{number}.1",
            Bridge(CLUSTER, self.name),
        )
        self._settings = AgentSettings(
            node=self.name,
            directory=directory / self.name,
            cluster=CLUSTER,
            replicas=(),
            token="",
            address=address,
            chaos_listen="/unused",
            chaos_token="unused",
        )
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever)
        with namespace.entered():
            self._thread.start()
        self.start_agent()

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(30)

    def start_agent(self) -> None:
        self.network = NodeNetwork(self._settings)
        self.faults = PacketFaults(self.network)
        self.call(self.network.attach(""))

    def shell(self, command: str) -> str:
        with self.namespace.entered():
            return shell(command)

    def close(self) -> None:
        self.call(self.faults.aclose())
        self.call(self.network.aclose())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()
        with self.namespace.entered():
            self.bridge.remove()


class World:
    """`CLIENT` and `NEAR` run on the first node. `FAR` runs on the second, behind `VIP`."""

    def __init__(self, nodes: list[Node], cleanup: contextlib.ExitStack) -> None:
        self.nodes, self.cleanup = nodes, cleanup
        self.addresses = {node.name: node.subnet for node in nodes}
        self.host_ports: dict[str, tuple[HostPort, ...]] = {}
        self._epoch = self._index = 0
        self.publish()
        self.client, self.near, self.far = self.run(0, CLIENT), self.run(0, NEAR), self.run(1, FAR, PORTS)
        self.addresses |= {CLIENT: self.client.address, NEAR: self.near.address, FAR: self.far.address}
        self.publish(self.far.endpoint)

    def publish(self, *endpoints: Endpoint, **more: Any) -> None:
        self._index += 1
        subnets = tuple(NodeSubnet(node.name, node.address, node.subnet) for node in self.nodes)
        update = CatalogUpdate(
            0, self._index, services=(SERVICE,), endpoints=endpoints, nodes=subnets, network=NETWORK, **more
        )
        for node in self.nodes:
            node.network.on_catalog(update)
            node.call(node.network._update())
            assert node.network.problems == []

    def run(self, number: int, allocation: str, ports: tuple[PortMapping, ...] = ()) -> SocketNamespace:
        self._epoch += 1
        node = self.nodes[number]
        launch = Launch.of(replace(assignment(allocation, "true", epoch=self._epoch), ports=ports))
        for hook in (node.network.addresses, node.network, node.faults):
            node.call(hook.prestart(launch))
        place = SocketNamespace(Namespace.create(), self.cleanup, launch.spec["address"])
        place.endpoint = Endpoint(allocation, self._epoch, place.address, node.name, node.address, ports, ready=True)
        with node.namespace.entered():
            netlink = Netlink()
        with place.namespace.entered():
            veth = VethConfig(node.bridge.veth_name(place.address), place.address, node.gateway, launch.spec["mtu"])
            configure_namespace(veth, netlink)
        return place

    def put(self, name: str, effect: LinkEffect, *links: Pair, ttl_ms: int = 60_000) -> None:
        fault = NetworkFault(links, effect, dict(self.addresses), dict(self.host_ports))
        for node in self.nodes:
            node.call(node.faults.put(name, fault, ttl_ms))

    def heal(self, name: str) -> Counter[Pair]:
        return sum((Counter(node.call(node.faults.remove(name))) for node in self.nodes), Counter())

    def leftovers(self) -> list[str]:
        listing = "nft list tables; cat /proc/thread-self/net/netfilter/nfnetlink_queue 2>/dev/null | sed s/^/queue/"
        lines = [line for node in self.nodes for line in node.shell(listing).splitlines()]
        markers = [firewall.state_path(node.bridge.name, firewall.FAULTS) for node in self.nodes]
        return [line for line in lines if not line.startswith("table inet")] + list(filter(os.path.exists, markers))


@contextlib.contextmanager
def two_nodes(directory: Path, *, shared: bool) -> Iterator[World]:
    with isolated_network(), contextlib.ExitStack() as cleanup:
        here = cleanup.enter_context(contextlib.closing(Namespace("/proc/thread-self/ns/net")))
        there = cleanup.enter_context(contextlib.closing(Namespace.create()))
        shell(f"ip link add eth0 up type veth peer name eth0 netns {there.path} && ip address add {HERE}/24 dev eth0")
        with there.entered():
            shell(f"ip link set lo up && ip link set eth0 up && ip address add {THERE}/24 dev eth0")
        places = ((HERE, here), (HERE, here) if shared else (THERE, there))
        nodes = [
            cleanup.enter_context(contextlib.closing(Node(number, *place, directory)))
            for number, place in enumerate(places, start=1)
        ]
        yield World(nodes, cleanup)


@pytest.fixture(scope="module")
def _world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with two_nodes(tmp_path_factory.mktemp("nodes"), shared=request.param == "shared") as made:
        yield made


@pytest.fixture
def world(_world: World) -> Iterator[World]:
    with contextlib.ExitStack() as sockets:
        for place in (_world.client, _world.near, _world.far):
            place._cleanup = sockets
        yield _world
    for node in _world.nodes:
        node.call(node.faults.aclose())
    _world.host_ports.clear()
    _world.publish(_world.far.endpoint)
    assert _world.leftovers() == []


class Arrival(NamedTuple):
    number: int
    delay_ms: float
    source: tuple[str, int]


def send(
    source: SocketNamespace,
    target: SocketNamespace,
    count: int = 5,
    *,
    via: str = "",
    port: int = PORT,
    gap_s: float = 0.0,
    silence_s: float = SILENCE_S,
) -> list[Arrival]:
    """Send numbered datagrams in a new flow. The kernel notes when they arrive, so a busy test does not add delay."""
    with source.socket(socket.SOCK_DGRAM) as sender, target.socket(socket.SOCK_DGRAM, PORT) as receiver:
        receiver.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        receiver.setsockopt(socket.SOL_SOCKET, netfilter._SO_RCVBUFFORCE, 32 << 20)
        for number in range(count):
            sender.sendto(struct.pack("qq", number, time.time_ns()), (via or target.address, port))
            time.sleep(gap_s)
        receiver.settimeout(silence_s)
        arrivals: list[Arrival] = []
        with contextlib.suppress(TimeoutError):
            while len(arrivals) < count:
                data, ((_, _, stamp),), _, seen = receiver.recvmsg(16, 64)
                (number, sent_ns), (seconds, nanoseconds) = struct.unpack("qq", data), struct.unpack("qq", stamp)
                arrivals.append(Arrival(number, (seconds * 10**9 + nanoseconds - sent_ns) / 1e6, seen))
        return arrivals


def delay_ms(source: SocketNamespace, target: SocketNamespace, count: int = 20, via: str = "") -> float:
    arrivals = send(source, target, count, via=via, gap_s=0.002, silence_s=TIMEOUT_S)
    assert [arrival.number for arrival in arrivals] == list(range(count))
    assert len({arrival.source for arrival in arrivals}) == 1, "NAT must not take the held packets for several flows"
    return statistics.median(arrival.delay_ms for arrival in arrivals)


def connect(
    source: SocketNamespace, target: SocketNamespace, via: str = "", port: int = PORT
) -> tuple[socket.socket, socket.socket]:
    with target.namespace.entered(), socket.create_server(("", PORT)) as listener:
        caller = source.socket()
        caller.connect((via or target.address, port))
        accepted = target._cleanup.enter_context(listener.accept()[0])
    accepted.settimeout(TIMEOUT_S)
    for end in (caller, accepted):  # no connection may linger, and send packets during a later test
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return caller, accepted


def is_silent(connection: socket.socket) -> bool:
    time.sleep(SILENCE_S)
    connection.setblocking(False)
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return True
    finally:
        connection.settimeout(TIMEOUT_S)


def bytes_per_s(sender: socket.socket, receiver: socket.socket, size: int) -> float:
    payload = os.urandom(size)
    sender.settimeout(60)
    with ThreadPoolExecutor(1) as pool, receiver.makefile("rb") as stream:
        start_s = time.monotonic()
        sending = pool.submit(sender.sendall, payload)
        assert stream.read(size) == payload
        sending.result()
    return size / (time.monotonic() - start_s)


@both_layouts
def test_one_way_cut_drops_one_direction_and_counts_each_packet_once(world: World) -> None:
    client, near, far = world.client, world.near, world.far
    world.put("cut", CUT, (CLIENT, FAR), (NEAR, CLIENT))
    assert send(client, far, 3) == send(client, far, 4, via=VIP) == send(near, client, 5) == []
    assert [len(send(*pair)) for pair in ((far, client), (client, near), (near, far))] == [5, 5, 5]
    assert world.heal("cut") == {(CLIENT, FAR): 7, (NEAR, CLIENT): 5}
    assert len(send(client, far, via=VIP)) == 5


@separate_layout
def test_cut_stalls_open_connections_until_the_heal_and_reset_ends_them(world: World) -> None:
    caller, accepted = connect(world.client, world.far, VIP)
    world.put("cut", CUT, (FAR, CLIENT))
    accepted.send(b"reply")
    assert is_silent(caller)
    assert world.heal("cut")[FAR, CLIENT] > 0
    assert caller.recv(9) == b"reply"
    world.put("reset", LinkEffect(reset=True), (CLIENT, FAR))
    for idle_end in (caller, accepted):
        with pytest.raises(ConnectionResetError):
            idle_end.recv(9)
    with world.far.namespace.entered(), socket.create_server(("", PORT)):
        assert (world.client.connect(VIP, PORT), world.near.connect(VIP, PORT)) == ("refused", "open")
    assert len(send(world.client, world.far)) == 5
    assert world.heal("reset")[CLIENT, FAR] >= 2


@both_layouts
@pytest.mark.parametrize("earlier", [CUT, LinkEffect(silence=True)], ids=["cut", "silence"])
def test_reset_ends_idle_connections_although_another_fault_drops_them(world: World, earlier: LinkEffect) -> None:
    ends = connect(world.client, world.far, VIP)
    world.put("earlier", earlier, (CLIENT, FAR), (FAR, CLIENT))
    world.put("reset", LinkEffect(reset=True), (CLIENT, FAR))
    for idle_end in ends:
        with pytest.raises(ConnectionResetError):
            idle_end.recv(9)


@both_layouts
def test_faults_cover_the_published_ports_of_every_node(world: World) -> None:
    far, (first, second) = world.far, world.nodes
    callers = {CLIENT: world.client, "n/beside.0": world.run(1, "n/beside.0")}
    world.addresses |= {name: place.address for name, place in callers.items()}
    published = dict.fromkeys([(second.address, HOST_PORT), (second.address, NODE_PORT), (first.address, NODE_PORT)])
    paths = [(name, address, port) for name in callers for address, port in published]
    connections = [connect(callers[name], far, address, port) for name, address, port in paths]
    escaped = []

    world.put("delay", LinkEffect(latency_ms=50), *((name, FAR) for name in callers))
    for name, address, port in paths:
        (arrival,) = send(callers[name], far, 1, via=address, port=port, silence_s=TIMEOUT_S)
        if arrival.delay_ms < 50:
            escaped.append(("delay", name, address, port))

    world.put("cut", CUT, *((FAR, name) for name in callers))
    for _, accepted in connections:
        accepted.send(b"reply")
    time.sleep(SILENCE_S)
    for path, (caller, accepted) in zip(paths, connections, strict=True):
        if select.select([caller], [], [], 0)[0]:
            escaped.append(("cut", *path))
        caller.close()
        accepted.close()
    assert escaped == []


@separate_layout
def test_cut_of_a_node_covers_a_host_port_that_its_catalog_lacks(world: World) -> None:
    (first, second), port = world.nodes, HOST_PORT + 1
    unlisted = world.run(1, "n/unlisted.0", (PortMapping("", "TCP", PORT, port),))
    caller, accepted = connect(world.client, unlisted, second.address, port)
    world.put("cut", CUT, (first.name, second.name), (second.name, first.name))
    for sender, receiver in ((caller, accepted), (accepted, caller)):
        sender.send(b"data")
        assert is_silent(receiver)
    machine = SocketNamespace(Namespace(first.namespace.path), world.cleanup)
    for end in (*connect(machine, unlisted, second.address, port), caller, accepted):
        end.close()


@separate_layout
def test_faults_cover_a_connection_that_began_before_the_catalog_had_the_host_port(world: World) -> None:
    client, far, (first, second) = world.client, world.far, world.nodes
    world.publish()
    world.host_ports = {FAR: (("tcp", HOST_PORT), ("udp", HOST_PORT)), "n/other.0": (("udp", HOST_PORT + 9),)}
    world.addresses["n/other.0"] = "10.200.2.99"
    caller, accepted = connect(client, far, second.address, HOST_PORT)
    assert accepted.getpeername()[0] == first.address

    world.put("other", LinkEffect(latency_ms=60_000), (CLIENT, "n/other.0"))
    world.put("delay", LinkEffect(latency_ms=50), (CLIENT, FAR), (FAR, first.name))
    (arrival,) = send(client, far, 1, via=second.address, port=HOST_PORT, silence_s=TIMEOUT_S)
    assert arrival.delay_ms >= 50
    for sender, receiver in ((caller, accepted), (accepted, caller)):
        sent_s = time.monotonic()
        sender.send(b"late")
        assert receiver.recv(9) == b"late"
        assert time.monotonic() - sent_s >= 0.05
    assert not second.call(second.faults.counters("delay"))[FAR, first.name], "only one node delays the responses"
    world.heal("delay")

    world.put("cut", CUT, (CLIENT, FAR), (FAR, CLIENT))
    for sender, receiver in ((caller, accepted), (accepted, caller)):
        sender.send(b"data")
        assert is_silent(receiver)
    assert len(send(world.near, far, via=second.address, port=HOST_PORT)) == 5
    assert world.heal("cut").keys() == {(CLIENT, FAR), (FAR, CLIENT)}


@separate_layout
def test_chaos_endpoint_does_not_deny_calls_that_a_policy_allows_by_node_address(world: World) -> None:
    nodes = (NetworkRule(cidr="198.18.0.0/24"),)
    ports = (NetworkRule(cidr="0.0.0.0/0", ports=(HOST_PORT, NODE_PORT)),)
    for policy in (Policy("n/far", nodes), Policy("n/client", egress=nodes), Policy("n/client", egress=ports)):
        world.publish(world.far.endpoint, policies=(policy,))
        for port in (HOST_PORT, NODE_PORT):
            assert len(send(world.client, world.far, via=THERE, port=port)) == 5, (policy, port)
    world.put("cut", CUT, (CLIENT, FAR))
    send(world.client, world.far, via=THERE, port=NODE_PORT)
    assert world.heal("cut") == {(CLIENT, RELAY): 5}


@separate_layout
@pytest.mark.parametrize("gateway", [HERE, THERE])
def test_calls_of_members_to_a_gateway_are_reported(world: World, gateway: str) -> None:
    world.publish(world.far.endpoint, gateways=(gateway,))
    for caller, expected in ((world.near, {}), (world.client, {(CLIENT, RELAY): 1})):
        world.put("cut", CUT, (FAR, CLIENT))
        assert caller.connect(gateway, 7280) == "refused"
        assert world.heal("cut") == expected


@both_layouts
def test_isolated_allocation_reaches_itself_through_its_service(world: World) -> None:
    links = [link for node in world.nodes for link in ((FAR, node.name), (node.name, FAR))]
    world.put("cut", CUT, *links)
    assert len(send(world.far, world.far, via=VIP)) == 5
    assert world.heal("cut") == {}


@separate_layout
def test_no_broadcast_multicast_or_ipv6_can_bypass_a_fault(world: World) -> None:
    """The faults match only IPv4 unicast, which suffices as long as nothing else gets from one workload to another."""
    receiver, sender = world.near.socket(socket.SOCK_DGRAM, PORT), world.client.socket(socket.SOCK_DGRAM)
    receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton("239.1.1.1") + bytes(4))
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 8)
    for address in ("255.255.255.255", "10.200.1.255", "224.0.0.1", "239.1.1.1"):
        sender.sendto(b"all", (address, PORT))
    assert is_silent(receiver)
    with world.near.namespace.entered(), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as receiver:
        shell("ip address add fe80::2/64 dev eth0 nodad")
        receiver.bind(("::", PORT + 1))
        with world.client.namespace.entered(), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sender:
            shell("ip address add fe80::1/64 dev eth0 nodad")
            for address in ("fe80::2", "ff02::1"):
                sender.sendto(b"link-local", (address, PORT + 1, 0, socket.if_nametoindex("eth0")))
        assert is_silent(receiver)


@both_layouts
def test_fault_on_a_node_covers_its_workloads_but_not_its_own_addresses(world: World) -> None:
    first, second = world.nodes
    world.put("cut", CUT, (first.name, second.name), (second.name, first.name), (CLIENT, second.name))
    late = world.run(1, "n/late.0")
    assert send(world.client, late, 2) == send(world.far, world.near, 3) == []
    assert len(send(world.client, world.near)) == 5
    machine = SocketNamespace(Namespace(first.namespace.path), world.cleanup)
    for end in connect(machine, world.far):
        end.close()
    assert world.client.connect(first.gateway, 53) == "open"
    assert world.heal("cut") == {(first.name, second.name): 2, (second.name, first.name): 3}


@both_layouts
def test_loss_applies_once_and_counts_the_dropped_packets(world: World) -> None:
    first, second = world.nodes
    world.put("loss", LinkEffect(loss=0.3), (CLIENT, FAR), (first.name, second.name))
    lost = 2000 - len(send(world.client, world.far, 2000, via=VIP))
    assert 480 < lost < 720, "six standard deviations"
    assert len(send(world.far, world.client, 100)) == 100
    assert world.heal("loss") == {(CLIENT, FAR): lost}


@both_layouts
def test_delay_applies_once_in_its_direction(world: World) -> None:
    client, near, far = world.client, world.near, world.far
    caller, accepted = connect(client, far, VIP)
    world.put("delay", LinkEffect(latency_ms=150), (CLIENT, NEAR), (NEAR, FAR), (FAR, CLIENT))
    world.nodes[0].loop.call_soon_threadsafe(time.sleep, 0.5)  # a busy agent
    assert 150 <= delay_ms(client, near) < 250
    assert 150 <= delay_ms(near, far, via=VIP) < 250
    assert delay_ms(far, near) < 100
    start_s = time.monotonic()
    accepted.send(b"reply")
    assert caller.recv(9) == b"reply"
    assert time.monotonic() - start_s >= 0.15, "the reply of a service, on an open connection"
    touched = world.heal("delay")
    assert touched[CLIENT, NEAR] == touched[NEAR, FAR] == 20


@separate_layout
def test_bandwidth_limits_tcp(world: World) -> None:
    caller, accepted = connect(world.client, world.far, VIP)
    world.put("slow", LinkEffect(bytes_per_s=500_000), (CLIENT, FAR))
    assert 150_000 < bytes_per_s(caller, accepted, 200_000) < 500_000
    assert world.heal("slow")[CLIENT, FAR] > 0


@separate_layout
def test_overlapping_faults_combine_and_heal_independently(world: World) -> None:
    client, far = world.client, world.far
    world.put("short", LinkEffect(latency_ms=100), (CLIENT, FAR))
    world.put("long", LinkEffect(latency_ms=150), (world.nodes[0].name, FAR))
    assert 250 <= delay_ms(client, far) < 350
    for name in ("cut", "same cut"):
        world.put(name, CUT, (CLIENT, FAR))
    assert send(client, far) == []
    assert world.heal("cut") == {(CLIENT, FAR): 5}
    assert send(client, far) == []
    assert world.heal("same cut") == {(CLIENT, FAR): 10}
    assert world.heal("long").total() == 20
    assert 100 <= delay_ms(client, far) < 200
    assert world.heal("short").total() == 40


@separate_layout
def test_packet_is_held_once_although_another_node_adds_its_table_meanwhile(world: World) -> None:
    world.put("delay", LinkEffect(latency_ms=300), (CLIENT, NEAR))
    receiver = world.near.socket(socket.SOCK_DGRAM, PORT)
    world.client.socket(socket.SOCK_DGRAM).sendto(b"held", (world.near.address, PORT))
    chain = "chain ip other first { type filter hook postrouting priority 0; }"
    world.nodes[0].shell(f"nft 'add table ip other; add {chain}'")
    assert receiver.recv(9) == b"held"
    world.nodes[0].shell("nft delete table ip other")
    assert world.heal("delay") == {(CLIENT, NEAR): 1}


@separate_layout
def test_heal_releases_held_packets(world: World) -> None:
    world.put("delay", LinkEffect(latency_ms=60_000), (CLIENT, FAR))
    receiver = world.far.socket(socket.SOCK_DGRAM, PORT)
    world.client.socket(socket.SOCK_DGRAM).sendto(b"held", (VIP, PORT))
    assert is_silent(receiver)
    world.heal("delay")
    assert receiver.recv(9) == b"held"


@both_layouts
def test_faults_follow_a_restart_with_a_new_address(world: World) -> None:
    name, client = "n/restarted.0", world.client
    first = world.run(1, name)
    world.addresses[name] = first.address
    links = (CLIENT, name), (name, CLIENT)
    world.put("cut", CUT, *links)
    world.put("delay", LinkEffect(latency_ms=50), (name, NEAR))
    assert send(client, first, 2) == []
    second = world.run(1, name)
    assert second.address != first.address
    assert send(client, second, 3) == send(second, client, 4) == [], "before the harness knows the address"
    assert delay_ms(second, world.near) >= 50
    world.addresses[name] = world.far.address  # as if the harness's address had been given to another workload
    world.nodes[1].call(world.nodes[1].faults.put("cut", NetworkFault(links, CUT, dict(world.addresses)), 60_000))
    assert len(send(client, world.far)) == 5
    world.addresses[name] = second.address
    world.put("cut", CUT, *links)
    assert send(client, second, 1) == []
    assert world.heal("cut") == {(CLIENT, name): 6, (name, CLIENT): 4}


@separate_layout
def test_kernel_ends_a_fault_unless_it_is_renewed_without_a_transaction(world: World) -> None:
    def put() -> None:
        world.put("cut", CUT, (CLIENT, FAR), ttl_ms=600)

    put()
    generation = host.generation()
    for _ in range(4):
        put()
        assert send(world.client, world.far, 1) == []
    assert host.generation() == generation
    time.sleep(0.6)
    assert len(send(world.client, world.far)) == 5
    assert world.heal("cut") == {(CLIENT, FAR): 4}


@separate_layout
def test_damage_is_reported_and_repaired(world: World) -> None:
    node = world.nodes[0]

    def kill_shaper() -> None:
        assert node.faults._shaper is not None
        os.kill(node.faults._shaper._process.pid, signal.SIGKILL)
        node.call(node.faults._shaper._process.wait())
        assert len(send(world.client, world.near)) == 5, "packets bypass the queue"

    damages: dict[str, Callable[[], object]] = {
        "process that delays packets exited": kill_shaper,
        "removed its firewall rules": lambda: node.shell(
            f"nft delete table ip {firewall.fault_table(node.bridge.name)}"
        ),
    }
    world.put("delay", LinkEffect(latency_ms=50), (CLIENT, NEAR))
    for message, damage in damages.items():
        damage()
        with pytest.raises(OSError, match=message):
            world.put("delay", LinkEffect(latency_ms=50), (CLIENT, NEAR))
        assert delay_ms(world.client, world.near) >= 50
    damage()
    with pytest.raises(OSError, match="its firewall rules are gone"):
        world.heal("delay")


@separate_layout
def test_fault_that_cannot_be_applied_is_an_error(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    node = world.nodes[0]
    for address in ("10.200.2.2; flush ruleset", HERE, "0.0.0.0/0"):
        with pytest.raises(ValueError, match=address):
            node.call(node.faults.put("cut", NetworkFault(((CLIENT, FAR),), CUT, {FAR: address}), 1000))
    monkeypatch.setattr(netfilter, "_NFQUEUE", netfilter._NFQUEUE.replace(b"NFQUEUE", b"MISSING"))
    with pytest.raises(OSError, match="the kernel lacks the module xt_NFQUEUE"):
        world.put("delay", LinkEffect(latency_ms=50), (CLIENT, NEAR))
    assert world.leftovers() == []


def test_nothing_is_left_of_a_killed_agent(tmp_path: Path) -> None:
    with two_nodes(tmp_path, shared=False) as world:
        world.put("delay", LinkEffect(latency_ms=60_000), (CLIENT, FAR))
        receiver = world.far.socket(socket.SOCK_DGRAM, PORT)
        world.client.socket(socket.SOCK_DGRAM).sendto(b"held", (VIP, PORT))
        for node in world.nodes:
            assert node.faults._shaper is not None
            process = node.faults._shaper._process
            assert process.stdin is not None
            node.loop.call_soon_threadsafe(process.stdin.close)
            assert node.call(process.wait()) == 0
            node.faults = PacketFaults(node.network)
        assert receiver.recv(9) == b"held"
        assert len(world.leftovers()) == 4
        first, second = world.nodes
        first.call(first.network.aclose())
        first.start_agent()
        with second.namespace.entered():
            second.bridge.remove()
        assert world.leftovers() == []


@pytest.mark.soak
@both_layouts
def test_measured_effects_are_within_ten_percent_of_their_settings(world: World) -> None:
    client, near, far = world.client, world.near, world.far
    links = (CLIENT, NEAR), (CLIENT, FAR)

    def report(what: str, measured: float, wanted: float) -> None:
        print(f"{what}: {measured:.4g} (wanted {wanted:g})", file=sys.stderr)
        assert measured == pytest.approx(wanted, rel=0.1), what

    for latency_ms in (10, 100, 500):
        world.put("fault", LinkEffect(latency_ms=latency_ms), *links)
        report("delay on one node, ms", delay_ms(client, near, 200), latency_ms)
        report("delay to a service, ms", delay_ms(client, far, 200, VIP), latency_ms)
    world.put("fault", LinkEffect(latency_ms=50, jitter_ms=20), *links)
    spaced = [arrival.delay_ms for arrival in send(client, far, 300, gap_s=0.04)]
    report("mean delay with jitter, ms", statistics.mean(spaced), 50)
    report("its standard deviation, ms", statistics.stdev(spaced), 20 / 3**0.5)
    assert 50 < delay_ms(client, far, 500) < 77, "close packets wait for each other"
    for loss in (0.05, 0.5):
        world.put("fault", LinkEffect(loss=loss), *links)
        report("loss", 1 - len(send(client, far, 30_000, via=VIP)) / 30_000, loss)
    for rate in (64_000, 1_000_000, 10_000_000):
        world.put("fault", LinkEffect(bytes_per_s=rate), *links)
        report("TCP payload, bytes/s", bytes_per_s(*connect(client, far, VIP), 4 * rate), rate)
    world.put("fault", LinkEffect(latency_ms=1), *links)
    print(f"TCP through the queue: {bytes_per_s(*connect(client, far), 100 << 20) / 1e6:.0f} MB/s", file=sys.stderr)
