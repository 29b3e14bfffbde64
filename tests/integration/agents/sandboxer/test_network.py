"""Workload networking: bridge addresses and cleanup."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import bridge_name
from agents.sandboxer_client import WorkloadRecord
from tests.integration.sandbox_rig import CLUSTER, Rig, assignment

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
    """Somebody else's interfaces, one with a name like ours, and packet filter: all the same afterwards."""
    names = [f"guard{os.getpid() % 10_000}", f"skguard{os.getpid() % 10_000}"]

    def state() -> list[str]:
        shown = [subprocess.run(["ip", "-d", "addr", "show", name], capture_output=True, text=True) for name in names]
        link = Netlink()
        found = [item.name for item in link.interfaces() if item.name.startswith(("lo", "eth", "en", "docker0"))]
        link.close()
        forwarding = Path("/proc/sys/net/ipv4/ip_forward").read_text()
        return [*(each.stdout for each in shown), *found, forwarding]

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


async def test_workload_without_the_agents_rules_reaches_only_the_node(rig: Rig) -> None:
    with socket.create_server(("0.0.0.0", 0)) as server:
        port = server.getsockname()[1]
        program = (
            "import errno, os, socket; own = os.environ['SKERRY_ADDRESS'];"
            f"s = socket.create_connection((os.environ['SKERRY_GATEWAY'], {port}), 5);"
            "print('own address', s.getsockname()[0] == own);"
            "print('beyond', socket.socket().connect_ex(('192.0.2.99', 9)) == errno.ENETUNREACH)"
        )
        record = await rig.client.start(assignment("n/out.0", SYSTEM_PYTHON, "-c", program))
        server.settimeout(10)
        connection, (peer, _) = await asyncio.to_thread(server.accept)
        connection.close()
        await rig.exited("n/out.0")
    assert output(record) == "own address True\nbeyond True\n"
    assert peer.startswith("10.")


def routes_of(node: str) -> list:  # type: ignore[type-arg]
    index = socket.if_nametoindex(bridge_name(CLUSTER, node))
    link = Netlink()
    try:
        return [(network, device) for network, device in link.routes() if device == index and network.prefixlen == 22]
    finally:
        link.close()


async def test_adopted_workload_keeps_its_address(rig: Rig, bystanders: None) -> None:
    kept = await rig.client.start(assignment("n/keep.0", "sleep", "100", network="bridge"))
    await rig.kill_sandboxer()
    await rig.connect()
    more = await rig.client.start(assignment("n/more.0", "sleep", "100", network="bridge"))
    adopted = await rig.record("n/keep.0")
    assert adopted is not None
    assert "" != adopted.address == kept.address != more.address
    assert len(interfaces(rig.node)) == 3, "the bridge and two veths"
    await rig.client.shutdown(stop_workloads=True)
    assert interfaces(rig.node) == []


async def test_foreign_interface_with_the_bridge_name_is_left_alone(rig: Rig) -> None:
    name = bridge_name(CLUSTER, rig.node)
    ip("link", "add", name, "type", "bridge")
    ip("link", "set", name, "alias", "mine, hands off")
    try:
        record = await rig.client.start(assignment("n/w.0", "sleep", "9", network="bridge"))
        assert record.exit is not None
        assert "belongs to another node" in record.exit.detail
        assert socket.if_nametoindex(name)
    finally:
        ip("link", "del", name)


async def test_two_nodes_on_one_machine_have_subnets_of_their_own(make_rig: Callable[..., Rig]) -> None:
    rigs = [make_rig(), make_rig()]
    subnets = []
    for rig in rigs:
        await rig.connect()
        await rig.client.start(assignment("n/w.0", "sleep", "100", network="bridge"))
        subnets += [network for network, _ in routes_of(rig.node)]
    assert len(subnets) == 2
    assert not subnets[0].overlaps(subnets[1])
