"""Firewall rules and DNS in a real kernel: two nodes on one machine, and a hand-made one on another machine.

The workloads only sleep. The tests open sockets in their network namespaces.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import select
import signal
import socket
import struct
import subprocess
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest
from msgspec.structs import replace

from agents.network import files, manager, routing
from agents.network.dns import node_dns, resolver_launcher
from agents.network.dns.lookups import UPDATE_S
from agents.network.manager import NodeNetwork
from agents.network.ruleset import Ruleset
from agents.network.subscription import CONFIRM_S
from agents.prestart.hooks import Launch, PrestartFailed
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import bridge_name, tunnel_name
from agents.settings import AgentSettings
from chaos.backends.netns.namespaces import Namespace
from scheduler.model.agent_protocol import ProbeRequest
from scheduler.model.containers.task import NamedContainer
from scheduler.model.networking.catalog import (
    CatalogUpdate,
    Endpoint,
    JobEntry,
    Policy,
    Service,
    ServicePort,
)
from scheduler.model.networking.network import NodeSubnet
from scheduler.model.types import NetworkRule, PortMapping, Requirement
from testbed.clusters.isolated_cluster import isolated_network
from testbed.polling import eventually
from testbed.sandboxer.rig import CLUSTER, Rig, assignment
from tests.support.agents.network import (
    HERE,
    NETWORK,
    REMOTE_SUBNET,
    SILENCE_S,
    STRANGER,
    THERE,
    TIMEOUT_S,
    VIP,
    SocketNamespace,
    shell,
)
from tests.support.catalogs import NODE, history

pytestmark = [pytest.mark.root, pytest.mark.netns]

PORTS = (PortMapping("http", "TCP", 80, 61000), PortMapping("echo", "UDP", 7, 61001))
SERVICE = Service(
    "n", "web", VIP, (ServicePort(port=80, node_port=30080), ServicePort(port=7, protocol="UDP")), ("n/web",)
)
REMOTE = Endpoint("n/web.1", 1, "10.200.9.2", "remote", THERE, PORTS, ready=True)
VNI = replace(NODE, cluster=CLUSTER).vni


class Node:
    def __init__(self, rig: Rig, number: int, cleanup: contextlib.ExitStack) -> None:
        self.rig, self._cleanup = rig, cleanup
        self.subnet, self.gateway = NETWORK.subnet(number), f"10.200.{number}.1"

    async def start_agent(self, **settings: Any) -> None:
        settings = {"replicas": (), "address": HERE} | settings
        self.network = NodeNetwork(
            AgentSettings(node=self.rig.node, directory=self.rig.directory, cluster=CLUSTER, token="", **settings)
        )
        await self.network.attach(self.rig.client.hello.bridge_error)
        self._task = asyncio.create_task(self.network.run())

    async def stop_agent(self) -> None:
        await self.network.freeze()
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.network.aclose()

    async def run(self, allocation: str, ports: tuple[PortMapping, ...] = ()) -> SocketNamespace:
        launch = Launch.of(replace(assignment(allocation, "sleep", "100"), ports=ports))
        await self.network.addresses.prestart(launch)
        await self.network.prestart(launch)
        record = await self.rig.client.start(launch.assignment, launch=launch)
        assert record.exit is None
        place = SocketNamespace(Namespace(f"/proc/{record.pid}/ns/net"), self._cleanup, record.address)
        place.endpoint = Endpoint(allocation, 1, record.address, self.rig.node, HERE, ports, ready=True)
        return place


class World:
    def __init__(self, nodes: list[Node], cleanup: contextlib.ExitStack) -> None:
        self.nodes = nodes
        self.machine = SocketNamespace(Namespace("/proc/thread-self/ns/net"), cleanup)
        self.outside = SocketNamespace(Namespace.create(), cleanup)
        self._index = 0
        shell(
            f"ip link add eth0 up type veth peer name eth0 netns {self.outside.namespace.path} && "
            f"ip address add {HERE}/24 dev eth0"
        )
        with self.outside.namespace.entered():
            shell(f"ip link set eth0 up && for a in {THERE} {STRANGER}; do ip address add $a/24 dev eth0; done")
            # The other machine is a node with two workloads. It routes everything through this one.
            shell(
                f"ip link add vx up address 02:53:c6:12:00:02 mtu 1450 type vxlan id {VNI} dstport 4789 remote {HERE} "
                f"local {THERE} nolearning && ip link set lo up && ip route add default via {HERE} && "
                "for a in 1 2 3; do ip address add 10.200.9.$a/32 dev vx; done && "
                "ip neighbour add 10.200.0.0 lladdr 02:53:c6:12:00:01 dev vx && "
                f"ip route add {NETWORK.range} via 10.200.0.0 dev vx onlink"
            )

    async def publish(self, *endpoints: Endpoint, healthy: bool = True, **more: Any) -> None:
        self._index += 1
        own = [NodeSubnet(node.rig.node, HERE, node.subnet) for node in self.nodes]
        more = {"services": (SERVICE,), "nodes": (*own, NodeSubnet("remote", THERE, REMOTE_SUBNET)), **more}
        for node in self.nodes:
            node.network.on_catalog(CatalogUpdate(0, self._index, endpoints=endpoints, network=NETWORK, **more))
            await node.network._update()
            assert (node.network.problems == []) == healthy, node.network.problems


@pytest.fixture
def isolated(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(manager, "CHECK_INTERVAL_S", 0.1)
    with isolated_network():
        yield


@pytest.fixture
async def world(isolated: None, make_rig: Callable[..., Rig]) -> AsyncIterator[World]:
    with contextlib.ExitStack() as cleanup:
        made = World([Node(make_rig(), number, cleanup) for number in (1, 2)], cleanup)
        await asyncio.gather(*(node.rig.connect() for node in made.nodes))
        for node in made.nodes:
            await node.start_agent()
        yield made
        for node in made.nodes:
            await node.stop_agent()
            await node.rig.client.shutdown(stop_workloads=True)
            assert bridge_name(CLUSTER, node.rig.node) not in shell("nft list ruleset; ip link; ls /run/skerry/network")
        assert firewall.forwarding() == {"lo": "0", "eth0": "0"}
        assert "10.200." not in shell("ip route show table all")
        assert tunnel_name(CLUSTER) not in shell("nft list ruleset; ip link; ls /run/skerry/network")


def source_seen(caller: SocketNamespace, listener: socket.socket, *destination: Any, source: str = "") -> str:
    assert caller.connect(*destination, source) == "open", (caller.address, destination)
    connection, (seen, _) = listener.accept()
    connection.close()
    return str(seen)


async def test_every_caller_reaches_addresses_ports_and_virtual_ips(world: World) -> None:
    await world.publish()
    first, second = world.nodes
    web, near, far = await first.run("n/web.0", PORTS), await first.run("n/near.0"), await second.run("n/far.0")
    http, undeclared, echo = web.socket(port=80), web.socket(port=81), web.socket(socket.SOCK_DGRAM, 7)
    assert near.connect(VIP, 80) == world.machine.connect(VIP, 80) == "refused"
    await world.publish(web.endpoint)
    for caller in (near, far):
        for destination in ((web.address, 80), (VIP, 80), (HERE, 61000), (HERE, 30080)):
            assert source_seen(caller, http, *destination) == caller.address
        assert source_seen(caller, undeclared, web.address, 81) == caller.address
    assert source_seen(world.outside, undeclared, web.address, 81, source=REMOTE.address) == REMOTE.address
    for caller in (web, world.machine):
        for destination in ((web.address, 80), (VIP, 80), (HERE, 61000), (HERE, 30080)):
            assert caller.connect(*destination) == "open", (caller.address, destination)
        assert caller.connect(VIP, 81) == "refused"
    for caller, address in ((world.machine, HERE), (world.outside, HERE)):
        assert caller.connect(address, 61000) == caller.connect(address, 30080) == "open"
        client = caller.socket(socket.SOCK_DGRAM)
        client.sendto(b"ping", (address, 61001))
        echo.sendto(*echo.recvfrom(9))
        assert client.recvfrom(9) == (b"ping", (address, 61001))
    with pytest.raises(PrestartFailed, match="port 61000 of this node: already in use"):
        await second.run("n/web.1", PORTS)

    remote = world.outside.socket(port=80, address=REMOTE.address)
    await world.publish(REMOTE)
    for destination in ((REMOTE.address, 80), (VIP, 80)):
        assert source_seen(near, remote, *destination) == near.address
    for destination in ((REMOTE.address, 80), (VIP, 80), (HERE, 30080)):
        assert source_seen(world.machine, remote, *destination) in (first.gateway, second.gateway)
    assert source_seen(world.outside, remote, HERE, 30080, source=STRANGER).endswith(".0"), "not the node's own"
    with near.namespace.entered():
        assert "mtu 1450" in shell("ip link show eth0")


@pytest.mark.slow
async def test_service_spreads_flows_evenly_over_any_number_of_backends(world: World) -> None:
    await world.publish()
    client = await world.nodes[0].run("n/client.0")
    with world.outside.namespace.entered():
        shell("ip route add local 10.200.9.0/24 dev lo")
    endpoints = [replace(REMOTE, allocation=f"n/web.{n}", address=f"10.200.9.{n + 2}") for n in range(9)]
    listeners = [world.outside.socket(socket.SOCK_DGRAM, 7, endpoint.address) for endpoint in endpoints]
    source_ports, share = iter(range(10_000, 30_000)), 600
    for count in (1, 2, 3, 4, 5, 9):
        await world.publish(*endpoints[:count])
        received = Counter[socket.socket]()
        with client.namespace.entered():
            for _ in range(count * share):
                with socket.socket(type=socket.SOCK_DGRAM) as sender:
                    sender.bind(("", next(source_ports)))
                    sender.sendto(b"x", (VIP, 7))
                [listener], _, _ = select.select(listeners, [], [], TIMEOUT_S)
                received[listener] += len(listener.recv(1))
        six_deviations = 6 * share**0.5
        assert list(received.values()) == pytest.approx([share] * count, abs=six_deviations)
    assert not re.findall(r"\b(?:fib|numgen|jhash|symhash)\b", shell("nft list ruleset")), "some kernels lack them"


async def test_ports_are_open_only_at_the_address_of_the_node(world: World) -> None:
    await world.publish()
    node, outside, second_address = world.nodes[0], world.outside, "198.18.0.9"
    web = await node.run("n/web.0", (*PORTS, PortMapping("", "TCP", 80, 8080)))
    on_host = PortMapping("", "TCP", 9090, 9090), PortMapping("", "TCP", 22, 22)
    await node.network.prestart(Launch.of(replace(assignment("n/host.0", "true"), ports=on_host)))
    await world.publish(web.endpoint)
    web.socket(port=80)
    web.socket(socket.SOCK_DGRAM, 7)
    world.machine.socket(port=22)
    shell(f"ip address add {second_address}/24 dev eth0 && ip address add fd00::1/64 dev eth0 nodad")
    with socket.create_server(("", 9090), family=socket.AF_INET6, dualstack_ipv6=True):
        for port in (61000, 8080, 30080, 9090):
            assert (outside.connect(HERE, port), outside.connect(second_address, port)) == ("open", "refused"), port
        with outside.namespace.entered():
            shell("ip address add fd00::2/64 dev eth0 nodad")
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("fd00::1", 9090), TIMEOUT_S)
    assert outside.is_udp_refused(second_address, 61001)
    assert world.machine.connect("127.0.0.1", 8080) == "refused"
    assert outside.connect(second_address, 22) == "open", "a job cannot have bound it"

    await world.nodes[1].stop_agent()  # the nodes of one machine share a tunnel, so they move together
    await world.nodes[1].start_agent(address=second_address)
    node.network.set_address(second_address)
    await world.publish(web.endpoint)
    for port in (61000, 8080, 30080):
        assert (outside.connect(HERE, port), outside.connect(second_address, port)) == ("refused", "open"), port


@pytest.mark.slow
async def test_node_behind_nat_publishes_where_its_packets_arrive(world: World) -> None:
    node = world.nodes[0]
    await node.stop_agent()
    await node.start_agent(address="203.0.113.7")
    node.network.set_private_address(HERE)
    await world.publish()
    web = await node.run("n/web.0", (PortMapping("", "TCP", 80, 8080),))
    web.socket(port=80)
    assert world.outside.connect(HERE, 8080) == "open"


async def test_node_on_loopback_opens_nothing_to_a_neighbour(world: World) -> None:
    for node in world.nodes:
        await node.stop_agent()
        await node.start_agent(address="127.0.0.1")
    nodes = tuple(NodeSubnet(node.rig.node, "127.0.0.1", node.subnet) for node in world.nodes)
    await world.publish(nodes=nodes)
    first, second = world.nodes
    web, peer = await first.run("n/web.0", (*PORTS, PortMapping("", "TCP", 80, 8080))), await second.run("n/peer.0")
    await world.publish(web.endpoint, nodes=nodes)
    web.socket(port=80)
    outside = world.outside
    with outside.namespace.entered():  # it now sends packets for loopback and for workloads to this machine
        shell("ip link delete vx && ip address del 127.0.0.1/8 dev lo")
        shell("echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet")
    for port in (61000, 8080, 30080):
        assert world.machine.connect("127.0.0.1", port) == peer.connect(second.gateway, port) == "open"
        assert outside.connect(HERE, port) == "refused"
    assert outside.is_udp_refused(HERE, 61001)
    for destination in (("127.0.0.1", 8080), (first.gateway, 8080), (web.address, 80), (VIP, 80)):
        assert outside.connect(*destination, timeout_s=SILENCE_S) == "dropped", destination


@pytest.mark.slow
async def test_dynamic_ports_accept_only_the_cluster_unless_the_job_names_other_machines(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_open_to_stranger() -> bool:
        return world.outside.connect(HERE, 61000, STRANGER, SILENCE_S) == "open"

    await world.publish()
    node, outside = world.nodes[0], world.outside
    web = await node.run("n/web.0", (*PORTS, PortMapping("", "TCP", 80, 8080)))
    web.socket(port=80)
    web.socket(socket.SOCK_DGRAM, 7)
    await world.publish(web.endpoint)
    assert not is_open_to_stranger()
    assert outside.is_udp_refused(HERE, 61001, STRANGER)
    assert outside.connect(HERE, 8080, STRANGER) == outside.connect(HERE, 30080, STRANGER) == "open"
    assert outside.connect(HERE, 61000, THERE) == "open"

    everyone = (NetworkRule(cidr="0.0.0.0/0"),)
    await world.publish(policies=(Policy("n/web", everyone),))
    assert is_open_to_stranger()
    await world.publish(policies=(Policy("n/policy:all", everyone, selector=()),))
    assert not is_open_to_stranger()

    await world.publish(gateways=(STRANGER,))
    await node.stop_agent()
    await node.start_agent()
    assert is_open_to_stranger(), "the saved catalog has the gateways"
    await world.publish()
    assert not is_open_to_stranger()
    monkeypatch.setattr(socket, "gethostbyname_ex", lambda name: (name, [], [STRANGER]))
    for settings in (
        {"gateway_addresses": (STRANGER,)},
        {"replicas": (f"{STRANGER}:7100",)},
        {"replicas": ("n2:7100",)},
    ):
        await node.stop_agent()
        await node.start_agent(**settings)
        assert is_open_to_stranger(), settings


async def test_no_packet_for_the_range_leaves_by_the_default_route(world: World) -> None:
    await world.publish()
    caller = await world.nodes[0].run("n/caller.0")
    shell(f"ip route add default via {THERE}")
    with world.outside.namespace.entered():
        shell("ip address add 10.200.77.7/32 dev lo; ip address add 203.0.113.9/32 dev lo")
    listener = world.outside.socket(socket.SOCK_DGRAM, 9000)
    with pytest.raises(OSError, match="No route to host"):
        world.machine.socket(socket.SOCK_DGRAM).sendto(b"leaked", ("10.200.77.7", 9000))
    caller.socket(socket.SOCK_DGRAM).sendto(b"leaked", ("10.200.77.7", 9000))
    caller.socket(socket.SOCK_DGRAM).sendto(b"outbound", ("203.0.113.9", 9000))
    data, (source, _) = listener.recvfrom(99)
    assert (data, source) == (b"outbound", HERE)


async def test_policy_holds_on_every_path(world: World) -> None:
    await world.publish()
    first, second = world.nodes
    web = await first.run("n/web.0", PORTS)
    allowed = [await node.run(f"n/api.{number}") for number, node in enumerate(world.nodes)]
    denied = [await first.run("n/other.0"), await second.run("m/api.0")]
    remote_api, remote_other = replace(REMOTE, allocation="n/api.7"), replace(REMOTE, address="10.200.9.3", ready=False)
    await world.publish(
        *(workload.endpoint for workload in (web, *allowed, *denied)), remote_api, remote_other,
        policies=(Policy("n/web", (NetworkRule("n", {"role": "api"}, ports=("http",)),)),),
        jobs=tuple(JobEntry(job, (("role", "api"),)) for job in ("n/api", "m/api")),
    )  # fmt: skip
    web.socket(port=80)
    web.socket(port=81)
    for path in ((web.address, 80), (VIP, 80), (HERE, 61000), (HERE, 30080)):
        assert [source.connect(*path) for source in (*allowed, web, world.machine)] == ["open"] * 4, path
        assert [source.connect(*path, timeout_s=SILENCE_S) for source in denied] == ["dropped"] * 2, path
    assert allowed[0].connect(web.address, 81, timeout_s=SILENCE_S) == "dropped", "the rule names one port"
    outside = world.outside
    assert outside.connect(web.address, 80, remote_api.address) == "open"
    assert outside.connect(web.address, 80, remote_other.address, SILENCE_S) == "dropped"
    assert outside.connect(web.address, 80, "10.200.9.1") == outside.connect(HERE, 61000, THERE) == "open", "a node"
    assert outside.connect(HERE, 61000, STRANGER, SILENCE_S) == "dropped"

    # A workload that calls another node's host port does not pass for its own node.
    listener = outside.socket(port=61000)
    assert denied[0].connect(STRANGER, 61000) == "open", "it may be a second address of that node"
    connection, (source, port) = listener.accept()
    connection.close()
    masqueraded = outside.socket(socket.SOCK_DGRAM, port, THERE)
    echo = web.socket(socket.SOCK_DGRAM, 7)
    masqueraded.sendto(b"workload", (HERE, 61001))
    outside.socket(socket.SOCK_DGRAM, address=THERE).sendto(b"node", (HERE, 61001))
    assert (source, echo.recv(9)) == (HERE, b"node")


async def test_egress_rules_allow_only_what_they_name_and_dns(world: World) -> None:
    await world.publish()
    node = world.nodes[0]
    client, web = await node.run("n/client.0"), await node.run("n/web.0", PORTS)
    rules = (
        NetworkRule("n", {"skerry/job": "web"}, ports=("http",)),
        NetworkRule(cidr="198.18.0.0/24", excluded=(f"{THERE}/32", f"{HERE}/32")),
    )
    await world.publish(web.endpoint, REMOTE, policies=(Policy("n/client", egress=rules),))
    for place, port in ((web, 80), (web, 81), (world.outside, 80), (world.machine, 80)):
        place.socket(port=port)
    for address in (web.address, REMOTE.address, VIP, STRANGER):
        assert client.connect(address, 80) == "open", address
    for destination in ((web.address, 81), ("10.200.9.3", 80), (THERE, 80), (HERE, 80), (node.gateway, 80)):
        assert client.connect(*destination, timeout_s=SILENCE_S) == "dropped", destination
    assert client.connect(node.gateway, 53) == "open"
    client.socket(port=80)
    assert web.connect(client.address, 80) == "open", "replies pass"


async def test_rule_for_all_workloads_does_not_open_the_nodes(world: World) -> None:
    await world.publish(policies=(Policy("n/client", egress=(NetworkRule("*"),)),))
    client = await world.nodes[0].run("n/client.0")
    world.outside.socket(port=80)
    assert client.connect(REMOTE.address, 80) == "open"
    assert client.connect("10.200.9.1", 80, timeout_s=SILENCE_S) == "dropped"


async def test_next_owner_of_an_address_does_not_inherit_its_flows(world: World) -> None:
    await world.publish(policies=(Policy("n/db", ()),))
    node = world.nodes[0]
    attacker, first = await node.run("m/attacker.0"), await node.run("m/first.0")
    sender, echo = attacker.socket(socket.SOCK_DGRAM), first.socket(socket.SOCK_DGRAM, 7)
    sender.sendto(b"ping", (first.address, 7))
    echo.sendto(*echo.recvfrom(9))
    assert sender.recv(9) == b"ping"
    await node.rig.client.stop("m/first.0", 1, 0)
    await node.rig.exited("m/first.0")
    node.network.retain([("m/attacker.0", 1)])
    node.network.addresses.adopt({("n/db.0", 1): first.address})  # as if no other address were free
    listener = (await node.run("n/db.0")).socket(socket.SOCK_DGRAM, 7)
    sender.sendto(b"attacker", (first.address, 7))
    world.machine.socket(socket.SOCK_DGRAM).sendto(b"node", (first.address, 7))
    assert listener.recv(9) == b"node"


async def test_start_of_a_container_keeps_the_flows_of_its_pod(world: World) -> None:
    await world.publish(policies=(Policy("n/db", ()),))
    node = world.nodes[0]
    peer, pod = await node.run("m/peer.0"), await node.run("n/db.0")
    client, server = pod.socket(socket.SOCK_DGRAM), peer.socket(socket.SOCK_DGRAM, 7)
    client.sendto(b"request", (peer.address, 7))
    _, sender = server.recvfrom(9)
    assigned, helper = assignment("n/db.0", "sleep", "100"), NamedContainer(name="helper", command=("true",))
    workload = replace(assigned.workload, task=replace(assigned.workload.task, containers=(helper,)))
    launch = Launch.of(replace(assigned, workload=workload), helper)
    await node.network.addresses.prestart(launch)
    await node.network.prestart(launch)
    server.sendto(b"response", sender)
    assert client.recv(9) == b"response"


async def test_flows_of_an_allowed_peer_end_with_the_peer(world: World) -> None:
    policies = (Policy("n/db", (NetworkRule("n"),)),)
    await world.publish(REMOTE, policies=policies)
    db = await world.nodes[0].run("n/db.0")
    echo, sender = db.socket(socket.SOCK_DGRAM, 7), world.outside.socket(socket.SOCK_DGRAM, address=REMOTE.address)
    sender.sendto(b"ping", (db.address, 7))
    echo.sendto(*echo.recvfrom(9))
    assert sender.recv(9) == b"ping"
    await world.publish(policies=policies)

    def is_denied() -> bool:
        sender.sendto(b"successor", (db.address, 7))
        world.outside.socket(socket.SOCK_DGRAM, address="10.200.9.1").sendto(b"node", (db.address, 7))
        return not list(iter(lambda: echo.recv(9), b"node"))

    await eventually(is_denied, "whoever has the address next is denied")


async def test_node_with_another_subnet_gives_up_its_old_address(world: World) -> None:
    await world.publish()
    node = world.nodes[0]
    early = Launch.of(assignment("n/early.0", "true"))
    await node.network.addresses.prestart(early)
    node.subnet = NETWORK.subnet(7)
    async with node.network._lock:  # a slow check holds up the update
        publishing = asyncio.create_task(world.publish())
        await asyncio.sleep(0)
        assert node.network.addresses.assign(("n/late.0", 1)).startswith("10.200.7.")
    await publishing
    with pytest.raises(PrestartFailed, match="subnet has changed"):
        await node.network.prestart(early)
    assert "10.200.7.1/32" in shell(f"ip address show dev {tunnel_name(CLUSTER)}")
    assert "10.200.1." not in shell("ip address; ip route show table all")


@pytest.mark.parametrize("damage", ["flush chain inet {} forward", "flush map inet {} ingress"])
@pytest.mark.slow
async def test_rules_that_are_removed_right_after_an_update_are_restored(world: World, damage: str) -> None:
    await world.publish()
    node = world.nodes[0]
    db, client = await node.run("n/db.0"), await node.run("n/client.0")
    await world.nodes[1].network.freeze()  # its changes would make the first node list its table
    await world.publish(policies=(Policy("n/db", ()),))
    shell(f"nft {damage.format(bridge_name(CLUSTER, node.rig.node))}")
    assert client.connect(db.address, 80) == "refused"
    await eventually(lambda: client.connect(db.address, 80, timeout_s=SILENCE_S) == "dropped", "the policy holds again")


async def test_translated_reply_cannot_become_a_packet_for_the_tunnel(world: World) -> None:
    """A second flow from the tunnel's port collides after translation, so the workload sees another source port."""
    await world.publish()
    ports = tuple(PortMapping("", "UDP", 9, number) for number in (7000, 7001))
    echo = (await world.nodes[0].run("n/echo.0", ports)).socket(socket.SOCK_DGRAM, 9)
    with world.outside.namespace.entered():
        shell("ip link delete vx")
    tunnel = world.outside.socket(socket.SOCK_DGRAM, 4789, THERE)
    for port in (7000, 7001):
        tunnel.sendto(b"hello", (HERE, port))
        _, peer = echo.recvfrom(99)
    assert peer[1] != 4789
    for data in (vxlan_packet("10.200.1.1", REMOTE.address, b"forged"), b"honest"):
        echo.sendto(data, peer)
    assert tunnel.recv(999) == b"honest"


def vxlan_packet(source: str, destination: str, text: bytes) -> bytes:
    """Return the payload of a VXLAN packet for this machine's tunnel, with a UDP datagram to port 9000."""
    udp = struct.pack("!HHHH", 9000, 9000, 8 + len(text), 0) + text
    head, addresses = (
        struct.pack("!BxH4xBB", 0x45, 20 + len(udp), 64, 17),
        socket.inet_aton(source) + socket.inet_aton(destination),
    )
    checksum = -sum(struct.unpack("!9H", head + addresses)) % 0xFFFF
    ethernet = bytes.fromhex("0253c6120001 0253c6120002 0800")
    return struct.pack("!II", 0x08 << 24, VNI << 8) + ethernet + head + checksum.to_bytes(2) + addresses + udp


async def test_nobody_can_forge_a_source_address(world: World) -> None:
    await world.publish()
    node, outside = world.nodes[0], world.outside
    victim, trusted, attacker = [await node.run(f"n/{name}.0") for name in ("victim", "trusted", "attacker")]
    listener, beyond = victim.socket(socket.SOCK_DGRAM, 9000), outside.socket(socket.SOCK_DGRAM, 4790)
    on_node = world.machine.socket(socket.SOCK_DGRAM, 9000)
    with attacker.namespace.entered():  # as if it could configure its own network
        shell(
            f"ip address add {trusted.address} dev eth0 && ip address del 127.0.0.1/8 dev lo && "
            "echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet"
        )
    with outside.namespace.entered():
        shell(f"ip route add {victim.address} via {HERE}")
        shell("iptables -t nat -A PREROUTING -p udp --dport 4789 -j REDIRECT --to-ports 4790")

    def send(place: SocketNamespace, source: str, data: bytes, *destination: Any) -> None:
        place.socket(socket.SOCK_DGRAM, address=source).sendto(data, destination)

    send(attacker, trusted.address, b"own veth", victim.address, 9000)
    for source in (REMOTE.address, "10.200.1.200", attacker.address.replace("10.200.1.", "10.200.17.")):
        with attacker.namespace.entered():
            shell(f"ip address add {source} dev eth0")
        send(attacker, source, f"own veth, as {source}".encode(), victim.address, 9000)
    send(attacker, attacker.address, vxlan_packet(REMOTE.address, victim.address, b"own node"), HERE, 4789)
    send(outside, STRANGER, vxlan_packet(REMOTE.address, victim.address, b"stranger"), HERE, 4789)
    send(outside, THERE, vxlan_packet(trusted.address, victim.address, b"local subnet"), HERE, 4789)
    send(outside, THERE, vxlan_packet("10.200.2.2", victim.address, b"other local node"), HERE, 4789)
    send(outside, THERE, vxlan_packet("10.200.77.2", victim.address, b"unused subnet"), HERE, 4789)
    send(outside, REMOTE.address, b"no tunnel", victim.address, 9000)
    send(outside, STRANGER, b"routed", victim.address, 9000)
    send(outside, THERE, vxlan_packet(REMOTE.address, victim.address, b"honest"), HERE, 4789)
    assert listener.recv(99) == b"honest"
    send(attacker, attacker.address, vxlan_packet(trusted.address, REMOTE.address, b"other node"), THERE, 4789)
    with pytest.raises(PermissionError):
        send(world.machine, HERE, vxlan_packet(trusted.address, REMOTE.address, b"host network"), THERE, 4789)
    send(attacker, attacker.address, b"no VXLAN", THERE, 4789)
    assert beyond.recv(99) == b"no VXLAN"
    send(attacker, attacker.address, b"loopback", "127.0.0.1", 9000)
    send(attacker, attacker.address, b"honest", node.gateway, 9000)
    assert on_node.recv(99) == b"honest"


@pytest.mark.slow
async def test_rules_routes_and_names_survive_updates_restarts_and_flushes(world: World) -> None:
    await world.publish()
    first, second = world.nodes
    old, new = await first.run("n/web.0", PORTS), world.outside
    client = await second.run("n/client.0")
    await world.publish(old.endpoint)
    listener, connection, flow = old.socket(port=80), client.socket(), client.socket(socket.SOCK_DGRAM)
    old_echo, new_echo = old.socket(socket.SOCK_DGRAM, 7), new.socket(socket.SOCK_DGRAM, 7)
    connection.connect((VIP, 80))
    flow.sendto(b"one", (VIP, 7))
    assert old_echo.recv(9) == b"one"
    await world.publish(REMOTE)

    def moved() -> bool:
        flow.sendto(b"two", (VIP, 7))
        with contextlib.suppress(TimeoutError):
            return new_echo.recv(9) == b"two"
        return False

    def lookup(name: str, ask: Callable[..., dns.message.Message] = dns.query.udp) -> dns.message.Message:
        with client.namespace.entered():
            return ask(dns.message.make_query(name, "A"), second.gateway, timeout=TIMEOUT_S)

    new_echo.settimeout(0.01)
    await eventually(moved, "the UDP flow moves to the new endpoint")
    new.socket(port=80)
    bridge = bridge_name(CLUSTER, second.rig.node)
    resolver = firewall.resolver_pid(bridge)
    await second.stop_agent()
    assert client.connect(VIP, 80) == "open"
    for ask in (dns.query.udp, dns.query.tcp):
        assert str(lookup("web-1.web", ask).answer[0][0]) == REMOTE.address
        assert lookup("example.test", ask).rcode() == dns.rcode.SERVFAIL
    await second.start_agent()
    assert firewall.resolver_pid(bridge) == resolver
    connection.sendall(b"still here")
    with listener.accept()[0] as accepted:
        assert accepted.recv(99) == b"still here"
    for damage in (
        "nft flush ruleset",
        f"ip link delete {tunnel_name(CLUSTER)}",
        f"ip route delete {client.address}",
        f"ip route flush root {NETWORK.range} type unreachable",
    ):
        shell(damage)
        await eventually(lambda: client.connect(VIP, 80, timeout_s=0.05) == "open", f"{damage} is repaired")
    await eventually(lambda: shell("ip route").count("unreachable") == 2, "the range is unreachable again")
    os.kill(resolver, signal.SIGKILL)
    await eventually(lambda: firewall.resolver_pid(bridge) not in (0, resolver), "the DNS server is started again")
    assert str(lookup("web").answer[0][0]) == VIP
    assert new.connect(second.gateway, resolver_launcher.DNS_PORT, REMOTE.address) == "open"
    with new.namespace.entered(), pytest.raises(dns.exception.Timeout):  # not an open resolver
        dns.query.udp(dns.message.make_query("web.n", "A"), second.gateway, SILENCE_S, resolver_launcher.DNS_PORT)

    await world.publish(nodes=tuple(NodeSubnet(node.rig.node, HERE, node.subnet) for node in world.nodes))
    tunnel = tunnel_name(CLUSTER)
    assert shell(f"ip route show dev {tunnel}; ip neighbour show dev {tunnel}; bridge fdb show dev {tunnel}") == ""


async def test_restarted_agent_ignores_a_cached_path_mtu(world: World) -> None:
    await world.publish()
    shell(f"ip route add {THERE} dev eth0 mtu 1300")
    receiver = world.outside.socket(socket.SOCK_DGRAM, 7)
    world.machine.socket(socket.SOCK_DGRAM).sendto(bytes(1400), (REMOTE.address, 7))
    receiver.recv(1400)
    shell(f"ip route get {REMOTE.address}")  # the kernel lists an entry only once it has been used
    assert REMOTE.address in shell("ip route show cache")
    node = world.nodes[0]
    await node.stop_agent()
    await node.start_agent()
    assert node.network.problems == []
    assert REMOTE.address not in str(routing.list_routes())
    await node.run("n/web.0")


async def test_tunnel_and_published_ports_follow_a_new_address(world: World) -> None:
    await world.publish()
    web = await world.nodes[0].run("n/web.0", PORTS)
    web.socket(port=80)
    moved = "198.18.0.9"
    shell(f"ip address flush eth0 && ip address add {moved}/24 dev eth0")
    for node in world.nodes:
        node.network.set_address(moved)
    await world.publish(web.endpoint)  # the catalog still has the old address
    assert f"local {moved} " in shell(f"ip -d link show {tunnel_name(CLUSTER)}")
    assert world.outside.connect(moved, 61000) == world.outside.connect(moved, 30080, STRANGER) == "open"


@pytest.mark.slow
async def test_deleted_bridge_and_tunnel_are_restored(world: World) -> None:
    await world.publish()
    node = world.nodes[0]
    workload = await node.run("n/web.0")
    world.outside.socket(port=80)
    for device in (bridge_name(CLUSTER, node.rig.node), tunnel_name(CLUSTER)):
        shell(f"ip link delete {device}")
        await eventually(lambda device=device: f"dev {device} " in shell("ip route"), f"{device} has routes again")
        assert workload.connect(REMOTE.address, 80) == "open"


async def test_node_reports_why_names_do_not_resolve(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def disk_full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    await world.publish()
    network = world.nodes[0].network
    for target, name, broken, problem in (
        (files.CatalogWriter, "write_snapshot", disk_full, "the catalog cannot be saved: No space left"),
        (firewall, "resolver_pid", lambda _: 0, "the DNS server keeps exiting"),
    ):
        with monkeypatch.context() as patched:
            patched.setattr(node_dns, "ensure_resolver", lambda *_: resolver_launcher.DNS_PORT)
            patched.setattr(target, name, broken)
            network.on_catalog(replace(network.catalog.full(), index=network.catalog.index + 1))
            await eventually(lambda problem=problem: problem in "".join(network.problems), problem)
        await eventually(lambda: not network.problems, "the warning ends")


@pytest.mark.slow
async def test_firewall_that_drops_forwarded_traffic_is_opened_unless_forbidden(world: World) -> None:
    await world.publish(REMOTE)
    for node in world.nodes:
        await node.stop_agent()
        await node.start_agent(open_firewall=False)
    node = world.nodes[0]
    workload = await node.run("n/out.0")
    world.outside.socket(port=80)
    shell("iptables -P FORWARD DROP")
    await eventually(lambda: "agent.open_firewall" in "".join(node.network.problems), "the remedy is reported")
    await eventually(lambda: "drops forwarded traffic" in node.network.fault(), "the node is unhealthy")
    node.network.set_address("127.0.0.1")
    assert not node.network.fault(), "a development cluster stays usable"
    node.network.set_address(HERE)
    assert workload.connect(THERE, 80, timeout_s=SILENCE_S) == "dropped"
    assert "drops forwarded traffic" in (await node.network.probe(ProbeRequest(1, ("remote",)))).failure
    await node.stop_agent()
    await node.start_agent()
    assert node.network.problems == []
    assert workload.connect(THERE, 80) == workload.connect(VIP, 80) == "open"
    assert world.outside.connect(HERE, 30080, STRANGER) == "open"


def own_firewall(rules: str, more: str = "", policy: str = "drop") -> str:
    hook = f"type filter hook forward priority 10; policy {policy}; ct state established accept; ct state invalid drop"
    return f"nft 'table inet own {{ {more}\n chain routed {{ {hook}; {rules}; }}; }}'"


MARKING = "chain marks { type filter hook prerouting priority 0; iifname != eth0 meta mark set 7; }"
DOCKER = "iptables -P FORWARD DROP && iptables -A FORWARD -i docker0 -j ACCEPT"
UFW = "iptables -P FORWARD DROP && iptables -A FORWARD -p icmp --icmp-type echo-request -j ACCEPT"
EVERYTHING = "each other or other machines"
FIREWALLS = {
    own_firewall("meta mark 7 accept", MARKING): "",
    own_firewall("meta mark 8 accept", MARKING): EVERYTHING,
    own_firewall("iifname != eth0 accept"): "",
    own_firewall("jump inner", "set wan { type ifname; }; chain inner { iifname != @wan accept; }"): "",
    own_firewall("ip saddr 10.0.0.0/8 accept"): "",
    own_firewall("tcp dport { 80, 443 } accept"): "",
    own_firewall("oifname eth0 accept"): "each other",
    own_firewall('iifname "sk*" drop'): EVERYTHING,
    own_firewall("reject with icmpx admin-prohibited", policy="accept"): EVERYTHING,
    DOCKER: EVERYTHING,
    UFW: EVERYTHING,
    f"{UFW} && iptables -A FORWARD -m conntrack --ctstate NEW,ESTABLISHED -j ACCEPT": "",
}
"""The command that sets up each firewall, and what workloads cannot reach through it."""


@pytest.mark.slow
async def test_node_is_unhealthy_only_if_the_firewall_really_drops_its_traffic(world: World) -> None:
    await world.publish()
    for node in world.nodes:
        await node.stop_agent()
        await node.start_agent(open_firewall=False)
    node = world.nodes[0]
    workload, neighbour = await node.run("n/out.0"), await node.run("n/in.0")
    neighbour.socket(port=80)
    world.outside.socket(port=80)
    leaked = world.outside.socket(socket.SOCK_DGRAM, port=28_999)
    for command, unreachable in FIREWALLS.items():
        shell(command)
        for path, address in (("each other", neighbour.address), ("other machines", THERE)):
            result = workload.connect(address, 80, timeout_s=0.05 if path in unreachable else TIMEOUT_S)
            assert (result != "open") == (path in unreachable), command
        node.network._firewall.is_check_due = True
        await node.network._check_firewall()
        assert bool(node.network.fault()) == (unreachable == EVERYTHING), command
        reported = [re.sub(r".*may not reach (.*?):.*", r"\1", problem) for problem in node.network.problems]
        assert "".join(reported) == unreachable, command
        shell("nft 'add table inet own; delete table inet own; add table ip filter; delete table ip filter'")
    assert not select.select([leaked], [], [], 0)[0], "test packets stay on the machine"


async def test_iptables_chain_is_opened_behind_another_firewall(world: World) -> None:
    await world.publish()
    workload = await world.nodes[0].run("n/out.0")
    world.outside.socket(port=80)
    shell(f"{own_firewall('iifname != eth0 accept')} && {DOCKER}")
    await eventually(lambda: workload.connect(THERE, 80, timeout_s=0.01) == "open", "the chain is opened")


async def test_overlapping_range_and_missing_vxlan_are_clear_errors(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    node = world.nodes[0]
    shell(f"ip route add 10.0.0.0/8 via {THERE}")
    await world.publish(healthy=False)
    with pytest.raises(
        PrestartFailed, match=r"range 10.200.0.0/16 overlaps this machine's route to 10.0.0.0/8 on eth0"
    ):
        await node.run("n/web.0")
    assert "10.200." not in shell("ip route")
    assert "overlaps" in node.network.fault()
    with monkeypatch.context() as patched:
        patched.setattr(Netlink, "add_vxlan", unsupported)
        shell("ip route delete 10.0.0.0/8")
        await world.publish(healthy=False)
        with pytest.raises(PrestartFailed, match="the kernel has no VXLAN: run `modprobe vxlan`"):
            await node.run("n/web.0")
    await eventually(lambda: not node.network.problems, "the node recovers by itself")
    await node.run("n/web.0")
    shell(f"ip route add 10.200.9.0/25 nexthop via {THERE} nexthop via {STRANGER}")
    await eventually(
        lambda: "route to 10.200.9.0/25" in "".join(node.network.problems), "a later route is reported too"
    )
    assert not node.network.fault()
    shell("ip route delete 10.200.9.0/25")


async def test_dns_server_is_known_even_if_the_agent_dies_while_starting_it(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def spawn_and_die(*arguments: Any) -> None:
        spawn(*arguments)
        raise OSError("killed")

    spawn = resolver_launcher._spawn
    monkeypatch.setattr(resolver_launcher, "_spawn", spawn_and_die)
    await world.publish(healthy=False)
    assert firewall.resolver_pid(bridge_name(CLUSTER, world.nodes[0].rig.node))


def test_kernel_accepts_every_incremental_change(isolated: None) -> None:
    rules = Ruleset(NODE)
    script = rules.table.take_all()
    for full, workloads in history(seed=7, steps=60):
        subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)
        rules.update(rules.delta_to(full), workloads)
        script = rules.table.take_changes()

    def listing(script: str) -> list[str]:
        subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)
        return sorted(re.findall(r"[\w.]+(?: [.:] [\w.]+)*", shell("nft list ruleset")))

    assert listing(script) == listing(rules.table.take_all())
    assert rules.table.is_listed_in(shell("nft --handle list ruleset"), with_elements=True)
    assert rules.table.is_listed_in(shell("nft --handle --terse list ruleset"), with_elements=False)


async def test_starts_save_their_state_outside_the_event_loop(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def record(path: Any, *arguments: Any) -> None:
        on_loop[path.name] = threading.current_thread() is loop_thread
        replace_file(path, *arguments)

    on_loop, loop_thread, replace_file = {}, threading.current_thread(), files.replace_file
    await world.publish()
    await world.nodes[0].run("n/web.0")
    monkeypatch.setattr(files, "replace_file", record)
    await world.nodes[0].run("n/web.1")
    assert "addresses" in on_loop
    assert not any(on_loop.values()), "a busy disk would delay the node's heartbeats"


async def test_node_subscribes_to_what_it_uses_and_resolves_without_a_replica(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.publish(services=(), policies=(Policy("n/client", (NetworkRule("n", {"role": "api"}),)),))
    node = world.nodes[0]
    client, subscription = await node.run("n/client.0"), node.network.subscription

    def lookup(name: str) -> list[str]:
        with client.namespace.entered():
            response = dns.query.udp(dns.message.make_query(name, "A"), node.gateway, 30)
        return [str(records[0]) for records in response.answer]

    assert client.connect(VIP, 80) == "refused"
    topics = VIP, ":rules:n/client", "n:role=api"
    await eventually(lambda: subscription.topics == topics, "it follows the IP, its own rules and their peers")
    table = node.network._rules.table
    assert table.is_listed_in(shell(f"nft --handle list table inet {table.name}"), with_elements=True)

    def respond() -> None:
        if (request := subscription.next_request()) is not None and "n/web" in request.topics:
            services = SERVICE, replace(SERVICE, name="unused", address="242.64.0.2", ports=())
            node.network.on_catalog(CatalogUpdate(0, 2, 1, services=services))
            subscription.confirm(request.number)

    subscription.session_started(is_supported=True)
    # A response within `on_change` would make the name look as if it had been followed before the lookup.
    monkeypatch.setattr(subscription, "on_change", lambda: asyncio.get_running_loop().call_later(0.05, respond))
    asked_s = time.monotonic()
    if await asyncio.to_thread(lookup, "web") != [VIP]:  # on a busy machine, the agent can miss the server's time limit
        assert time.monotonic() - asked_s >= CONFIRM_S + UPDATE_S, "the first answer waits for the replica"
    await eventually(lambda: subscription.follows("n/web"), "it follows the name")
    await node.network._update()
    assert await asyncio.to_thread(lookup, "web") == [VIP]
    monkeypatch.setattr(subscription, "on_change", lambda: None)
    assert await asyncio.to_thread(lookup, "unused") == ["242.64.0.2"], "no answer waits for ever"


@pytest.mark.slow
async def test_partial_catalog_denies_a_name_only_after_the_replica_has_confirmed_it(world: World) -> None:
    await world.publish(is_partial=True)
    node = world.nodes[0]
    client, subscription = await node.run("n/client.0"), node.network.subscription

    def lookup(name: str) -> tuple[str, bool]:
        """Return the response code, and whether a denial may be cached."""
        with client.namespace.entered():
            response = dns.query.udp(dns.message.make_query(name, "A"), node.gateway, 30)
        return dns.rcode.to_text(response.rcode()), bool(response.authority)

    subscription.use(["n/missing", "n:docker"])
    subscription.confirm(subscription.next_request().number)
    subscription.session_lost()
    expected = {
        "missing": ("NXDOMAIN", True),
        "web": ("NOERROR", False),
        "unused": ("SERVFAIL", False),
        "9.0.64.242.in-addr.arpa": ("SERVFAIL", False),
        # The search for an external name must go on.
        "example.org.n.svc.cluster.local": ("NXDOMAIN", False),
        "example.org.svc.cluster.local": ("NXDOMAIN", False),
    }
    assert {name: await asyncio.to_thread(lookup, name) for name in expected} == expected


@pytest.mark.slow
async def test_traffic_of_an_established_flow_renews_its_service(world: World) -> None:
    await world.publish(REMOTE)
    node = world.nodes[0]
    workload, echo = await node.run("n/client.0"), world.outside.socket(socket.SOCK_DGRAM, 7, REMOTE.address)
    used = f"set inet {bridge_name(CLUSTER, node.rig.node)} used_services"
    for caller in (workload, world.machine):
        client = caller.socket(socket.SOCK_DGRAM)
        for _ in range(2):
            shell(f"nft flush {used}")  # as if the element had expired
            client.sendto(b"ping", (VIP, 7))
            echo.sendto(*echo.recvfrom(9))
            assert client.recv(9) == b"ping"
            assert VIP in shell(f"nft list {used}")
    await eventually(lambda: VIP in node.network.subscription.topics, "the node follows the service")


@pytest.mark.slow
async def test_scan_of_virtual_ips_neither_subscribes_to_everything_nor_hides_other_calls(world: World) -> None:
    await world.publish(services=(), is_partial=True)
    node = world.nodes[0]
    scanner = (await node.run("other/scanner.0")).socket(socket.SOCK_DGRAM)
    client = (await node.run("n/client.0")).socket(socket.SOCK_DGRAM)

    def is_followed_during_scan() -> bool:
        for number in range(5000):
            scanner.sendto(b"", (f"242.64.{1 + number // 256}.{number % 256}", 7))
        client.sendto(b"", (VIP, 7))
        assert not node.network.subscription.has_everything
        return VIP in node.network.subscription.topics

    await eventually(is_followed_during_scan, "the node follows the client's service")
    shell("nft list ruleset | nft --check -f -")


@pytest.mark.slow
async def test_rule_for_all_namespaces_subscribes_to_the_whole_catalog(world: World) -> None:
    rule = NetworkRule("*", expressions=(Requirement("untrusted", "DoesNotExist"),))
    await world.publish(policies=(Policy("n/db", (rule,)),), is_partial=True)
    network = world.nodes[0].network
    await world.nodes[0].run("n/db.0")
    assert not network.problems
    assert network.subscription.has_everything
