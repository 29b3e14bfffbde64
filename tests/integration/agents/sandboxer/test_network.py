"""Workload networking: bridge addresses and cleanup."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from collections.abc import Iterator
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from agents.prestart.hooks import Launch
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import Bridge, bridge_name
from agents.sandboxer.messages import WorkloadRecord
from testbed.sandboxer.rig import CLUSTER, Rig, assignment

pytestmark = pytest.mark.root

SYSTEM_PYTHON = "/usr/bin/python3"


def interfaces(node: str) -> list[str]:
    link = Netlink()
    try:
        return sorted(item.name for item in link.interfaces() if item.name.startswith(bridge_name(CLUSTER, node)))
    finally:
        link.close()


def output(record: WorkloadRecord) -> str:
    return Path(record.output, "stdout").read_text()


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


@pytest.fixture
def bystanders() -> Iterator[None]:
    """Check that unrelated interfaces and firewall rules stay unchanged. One interface has a name like Skerry's."""
    names = [f"guard{os.getpid() % 10_000}", f"skguard{os.getpid() % 10_000}"]

    def state() -> list[str]:
        shown = [subprocess.run(["ip", "-d", "addr", "show", name], capture_output=True, text=True) for name in names]
        link = Netlink()
        found = [item.name for item in link.interfaces() if item.name.startswith(("lo", "eth", "en", "docker0"))]
        link.close()
        forwarding = Path("/proc/sys/net/ipv4/ip_forward").read_text()
        return [*(completed.stdout for completed in shown), *found, forwarding]

    for number, name in enumerate(names):
        subprocess.run(["ip", "link", "add", name, "type", "bridge"], check=True)
        subprocess.run(["ip", "addr", "add", f"10.19{number}.255.1/24", "dev", name], check=True)
    before = state()
    try:
        yield
        assert state() == before
    finally:
        for name in names:
            subprocess.run(["ip", "link", "del", name], check=False)


async def test_workload_has_the_address_that_the_agent_chose(rig: Rig) -> None:
    with socket.create_server(("0.0.0.0", 0)) as server:
        port = server.getsockname()[1]
        program = (
            "import os, socket; own = os.environ['SKERRY_IP'];"
            f"s = socket.create_connection((os.environ['SKERRY_GATEWAY_IP'], {port}), 5);"
            "socket.socket(type=socket.SOCK_DGRAM, proto=socket.IPPROTO_ICMP);"  # as ping does
            "print('own address', s.getsockname()[0] == own)"
        )
        record = await rig.client.start(assignment("n/out.0", SYSTEM_PYTHON, "-c", program, network="bridge"))
        server.settimeout(10)
        connection, (peer, _) = await asyncio.to_thread(server.accept)
        connection.close()
        await rig.exited("n/out.0")
    assert output(record) == "own address True\n"
    assert peer == record.address


async def test_address_of_another_workload_is_refused(rig: Rig) -> None:
    first = await rig.client.start(assignment("n/first.0", "sleep", "100", network="bridge"))
    launch = Launch.of(assignment("n/second.0", "sleep", "100"))
    launch.spec |= {"address": first.address, "gateway": "192.0.2.1"}
    second = await rig.client.start(launch.assignment, launch=launch)
    assert second.exit is not None
    assert f"another workload has the address {first.address}" in second.exit.detail


async def test_adopted_workload_keeps_its_address(rig: Rig, bystanders: None) -> None:
    kept = await rig.client.start(assignment("n/keep.0", "sleep", "100", network="bridge"))
    await rig.kill_sandboxer()
    await rig.connect()
    more = await rig.client.start(assignment("n/more.0", "sleep", "100", network="bridge"))
    adopted = await rig.record("n/keep.0")
    assert adopted is not None
    assert "" != adopted.address == kept.address != more.address
    assert len(interfaces(rig.node)) == 2
    await rig.client.shutdown(stop_workloads=True)
    assert interfaces(rig.node) == []


async def test_foreign_interface_with_the_bridge_name_is_left_alone(rig: Rig) -> None:
    name = bridge_name(CLUSTER, rig.node)
    ip("link", "add", name, "type", "bridge")
    ip("link", "set", name, "alias", "mine, hands off")
    try:
        for change in (lambda bridge: bridge.ensure(IPv4Network("192.0.2.0/24")), Bridge.remove):
            with pytest.raises(OSError, match="belongs to another node"):
                change(Bridge(CLUSTER, rig.node))
        assert socket.if_nametoindex(name)
    finally:
        ip("link", "del", name)
