"""A node's captures and the harness's recorder, with the real kernel and stand-ins for workloads."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
from ipaddress import IPv4Network
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from agents.capture import recorder as node_module
from agents.capture.clock import now_us
from agents.capture.protocol import CaptureRequest
from agents.capture.recorder import Captures
from agents.errors import CaptureFailed
from agents.network.policy import LocalWorkload
from agents.network.ruleset import Node
from agents.sandboxer.linux.network import Bridge
from chaos.backends.netns.namespaces import Namespace
from chaos.errors import AgentRefused, AgentUnreachable
from chaos.system import capture as harness_module
from chaos.system.capture import TrafficRecorder
from chaos.trace.packets.pcapng import read_capture
from scheduler.model.networking.catalog import Catalog, Endpoint, Service
from testbed.clusters.isolated_cluster import isolated_network
from testbed.polling import eventually

pytestmark = [pytest.mark.root, pytest.mark.netns]

A, B, C = "10.192.0.2", "10.192.0.3", "10.192.0.4"
IP_TRANSPARENT = 19


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Machine:
    """It is both the agent's `NodeNetwork` and the harness's `Workloads`."""

    nodes = ("a1",)

    def __init__(self, stack, file):
        self.stack, self.file = stack, file
        self.workloads, self.namespaces, self.catalog = [], {}, Catalog()
        self.captures = stack.enter_context(contextlib.closing(Captures(self)))
        self.responses_to_lose = 0
        self.transferred = b""

    def require_node(self):
        subnet = IPv4Network("10.192.0.0/24")
        return Node(cluster="c", name="a1", address="127.0.0.1", network=Mock(), subnet=subnet, dns_port=0)

    async def allocations(self):
        return [Mock(id=workload.allocation) for workload in self.workloads]

    async def read_capture(self, node, request):
        try:
            batch = self.captures.read("id", request)
        except CaptureFailed as error:
            raise AgentRefused(error.message, hint=error.hint, reason=error.code) from None
        if self.responses_to_lose:
            self.responses_to_lose -= 1
            raise AgentUnreachable("timed out", hint="")
        self.transferred += batch.packets
        return batch

    async def end_capture(self, node, namespace):
        self.captures.remove("id")

    async def start(self, allocation, address):
        """Start a workload, in place of any other at its address."""
        self.workloads = [workload for workload in self.workloads if workload.address != address]
        self.workloads.append(LocalWorkload(allocation, 1, address))
        await self.captures.prestart(Mock())
        veth = Bridge("c", "a1").veth_name(address)
        if address in self.namespaces:
            ip(f"link del {veth}")
        self.namespaces[address] = self.stack.enter_context(contextlib.closing(Namespace.create()))
        with open("/proc/thread-self/ns/net") as outside, self.namespaces[address].entered():  # noqa: ASYNC230
            ip(f"link add eth0 type veth peer name {veth} netns /proc/{os.getpid()}/fd/{outside.fileno()}")
            ip(
                "link set eth0 up",
                f"addr add {address}/32 dev eth0",
                "route add default via 10.192.0.1 dev eth0 onlink",
            )
        ip(f"link set {veth} up", f"addr add 10.192.0.1/32 dev {veth}", f"route add {address} dev {veth}")

    def socket(self, address, kind=socket.SOCK_DGRAM):
        with self.namespaces[address].entered():
            opened = self.stack.enter_context(socket.socket(type=kind))
        opened.settimeout(10)
        return opened

    def send(self, source, target, data, times=1):
        with self.socket(source) as sender, self.socket(target) as receiver:
            receiver.bind(("", 7000))
            # A new link can lose the first ARP request, and the kernel queues few packets until the second.
            sender.sendto(data, (target, 7000))
            receiver.recv(1)
            for _ in range(times - 1):
                sender.sendto(data, (target, 7000))

    @contextlib.asynccontextmanager
    async def recording(self, has_payloads=False):
        recorder = TrafficRecorder(self, "own", has_payloads=has_payloads)
        await recorder.start()
        await self.start("own/a.0", A)
        await self.start("own/b.0", B)
        yield
        await recorder.stop()
        self.notes = recorder.export(self.file)
        capture = read_capture(self.file)
        self.gaps, self.sightings = capture.info.gaps, list(capture.sightings)

    def why_gap(self, member, at_us):
        return "".join(gap.why for gap in self.gaps if gap.member == member and gap.since_us <= at_us <= gap.until_us)


@pytest.fixture
def machine(tmp_path):
    with isolated_network(), contextlib.ExitStack() as stack:
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        yield Machine(stack, tmp_path / "traffic.pcapng")


def packet_sockets():
    return len(Path("/proc/thread-self/net/packet").read_text().splitlines()) - 1


async def test_headers_end_exactly_before_the_payload(machine):
    async with machine.recording():
        machine.send(A, B, b"x" * 2000)
        refused = machine.socket(A)
        refused.connect((B, 9))
        refused.send(b"secret")
        with pytest.raises(ConnectionRefusedError):
            refused.recv(1)
        server, client = machine.socket(B, socket.SOCK_STREAM), machine.socket(A, socket.SOCK_STREAM)
        server.bind(("", 80))
        server.listen()
        client.connect((B, 80))
        client.send(b"secret")
    shapes = {(seen.data[9], len(seen.data), seen.size_bytes - len(seen.data)) for seen in machine.sightings}
    fragments, tcp = {(17, 28, 1472), (17, 20, 528)}, {(6, 60, 0), (6, 52, 0), (6, 52, 6)}
    assert shapes == {*fragments, (17, 28, 6), (1, 56, 6), *tcp}
    assert all(seen.data.endswith(b"\0\0") for seen in machine.sightings if len(seen.data) in (28, 56))
    assert (machine.notes, packet_sockets()) == ([], 0)


async def test_reused_and_forged_addresses_are_left_out_but_first_packets_are_not(machine):
    async with machine.recording(has_payloads=True):
        machine.send(B, A, b"first")
        await machine.start("other/b.0", B)
        await machine.start("other/c.0", C)
        for source, target in ((A, B), (B, A), (B, C), (C, A)):
            machine.send(source, target, b"foreign")
        machine.socket(A).sendto(b"foreign", (B, 9))  # the ICMP error quotes it
        await machine.start("own/c.0", C)
        machine.send(C, A, b"moved")
        forger = machine.socket(B)
        forger.setsockopt(socket.SOL_IP, IP_TRANSPARENT, 1)
        forger.bind((C, 0))
        ip(f"rule add iif {Bridge('c', 'a1').veth_name(B)} to {A} blackhole")  # as the node's firewall would
        forger.sendto(b"forged", (A, 9))
    seen = [(seen.member, seen.is_sent, seen.data[28:]) for seen in machine.sightings]
    assert seen == [
        ("b.0", True, b"first"),
        ("a.0", False, b"first"),
        ("c.0", True, b"moved"),
        ("a.0", False, b"moved"),
    ]
    assert not machine.gaps
    assert b"foreign" not in machine.transferred


async def test_packets_with_remote_workloads_and_services_of_other_namespaces_stay_on_the_node(machine):
    workload, service, unknown = "10.192.1.2", "10.96.0.9", "10.192.1.3"
    machine.catalog.endpoints["other/c"] = {("other/c.0", 1): Endpoint("other/c.0", 1, workload, "a2", "", (), True)}
    machine.catalog.services["other/c"] = Service("other", "c", service, (), ())
    async with machine.recording(has_payloads=True):
        for address, data in ((workload, b"foreign"), (service, b"foreign"), (unknown, b"new member")):
            machine.socket(A).sendto(data, (address, 9))  # without a route, the node quotes it in an ICMP error
    assert b"foreign" not in machine.transferred
    assert b"new member" in machine.transferred
    assert not machine.gaps


async def test_packet_withheld_because_of_a_stale_catalog_is_a_gap(machine):
    machine.catalog.endpoints["other/c"] = {("other/c.0", 1): Endpoint("other/c.0", 1, A, "a2", "", (), True)}
    async with machine.recording():
        machine.send(A, B, b"x")
    assert any(gap.member == "b.0" and "another namespace" in gap.why for gap in machine.gaps)


@pytest.mark.parametrize("is_temporary", [True, False])
async def test_capture_leaves_room_on_a_disk_that_is_nearly_full(machine, monkeypatch, is_temporary):
    def disk_usage(directory):
        return Mock(free=10_000 if (directory != machine.file.parent) == is_temporary else 1 << 30)

    monkeypatch.setattr("shutil.disk_usage", disk_usage)
    recorder = TrafficRecorder(machine, "own", has_payloads=False)
    await recorder.start()
    await machine.start("own/a.0", A)
    await machine.start("own/b.0", B)
    machine.send(A, B, b"x", times=100)
    await recorder.stop()
    assert "too little free space" in "".join(recorder.export(machine.file))
    assert machine.file.exists() == is_temporary


async def test_file_with_payloads_is_private(machine):
    async with machine.recording(has_payloads=True):
        machine.send(A, B, b"password")
    assert machine.file.stat().st_mode & 0o077 == 0


async def test_flood_is_a_gap(machine):
    async with machine.recording(has_payloads=True):
        machine.send(A, B, b"x", times=5000)
        flooded_us = now_us()
    assert len(machine.sightings) < 10_000
    assert "faster" in machine.why_gap("b.0", flooded_us)


async def test_batch_is_limited_and_claims_only_the_time_of_its_packets(machine):
    request = CaptureRequest("own", 60_000)
    await machine.start("own/a.0", A)
    await machine.start("own/b.0", B)
    machine.captures.read("id", request)
    machine.send(A, B, b"x", times=10_000)
    batch = machine.captures.read("id", request)
    assert len(batch.packets) <= node_module.BATCH_BYTES_MAX
    assert batch.covers[1] == msgspec.msgpack.decode(batch.packets)[-1][0]


@pytest.mark.parametrize("why", ["timed out", "interrupted", "limit", "CAP_NET_RAW"])
async def test_missed_packet_is_in_a_gap(machine, monkeypatch, why):
    async with machine.recording():
        machine.send(A, B, b"x")
        missed_us = now_us()
        if why == "timed out":
            machine.responses_to_lose = 1
        elif why == "limit":
            monkeypatch.setattr(harness_module, "BYTES_MAX", 10)
        else:
            machine.captures.close()
        if why == "CAP_NET_RAW":
            monkeypatch.setattr(node_module, "PacketRing", Mock(side_effect=PermissionError(1, "not permitted")))
        await asyncio.sleep(0.01)
    assert not machine.sightings
    assert why in machine.why_gap("a.0", missed_us)
    assert why in machine.notes[0]


async def test_unobserved_members_have_capture_gaps(machine):
    async with machine.recording():
        machine.workloads.append(LocalWorkload("own/host.0", 1, ""))
        machine.catalog.endpoints["own/far"] = {("own/far.0", 1): Endpoint("own/far.0", 1, "", "a9", "", (), True)}
        at_us = now_us()
    assert "host network" in machine.why_gap("host.0", at_us)
    assert machine.why_gap("far.0", at_us) == "a9 has no chaos endpoint"
    assert not machine.why_gap("a.0", at_us)


async def test_captures_are_limited_and_end_with_their_lease(machine):
    for number in range(node_module.CAPTURES_MAX):
        machine.captures.read(str(number), CaptureRequest("own", 50))
    with pytest.raises(CaptureFailed, match="already"):
        machine.captures.read("more", CaptureRequest("own", 50))
    assert packet_sockets() == node_module.CAPTURES_MAX
    await eventually(lambda: not packet_sockets())
