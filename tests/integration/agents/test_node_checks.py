"""The node's checks, with a real sandboxer and real faults."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from agents.health import node_health
from agents.health.node_health import NodeHealth
from agents.network.node_address import NodeAddress
from agents.node.metrics import Operations
from agents.sandboxer_client import SandboxerRefused
from agents.settings import AgentSettings
from testbed.clusters.isolated_cluster import isolated_network
from testbed.polling import eventually
from testbed.sandboxer.rig import CLUSTER, Rig, assignment, children, trees

pytestmark = [pytest.mark.root, pytest.mark.netns]


def shell(command: str) -> None:
    subprocess.run(["sh", "-ec", command], check=True)


def literal(directory: Path, address: str = "127.0.0.1") -> NodeAddress:
    settings = AgentSettings(node="a1", directory=directory, cluster=CLUSTER, replicas=(), token="", address=address)
    return NodeAddress(settings, pytest.fail)


class Node:
    def __init__(self, rig: Rig) -> None:
        self.rig, self.starts, self.network_fault = rig, Operations(), ""
        self.health = NodeHealth(rig.directory, literal(rig.directory), lambda: self.network_fault)

    async def fails(self, check: str, problem: str) -> None:
        await eventually(lambda: problem in "".join(self.health.problems), problem)
        await eventually(lambda: [taint.value for taint in self.health.taints] == [check], f"the taint names {check}")

    async def recovers(self) -> None:
        await eventually(lambda: not self.health.taints, "the node recovers")
        assert (await self.rig.client.start(assignment("n/after.0", "sleep", "100"))).exit is None


@pytest.fixture
async def node(make_rig: Callable[..., Rig], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(node_health, "INTERVAL_S", 0.05)
    monkeypatch.setattr(node_health, "RETRY_S", 0.05)
    made = Node(make_rig())
    task = asyncio.create_task(made.health.run(await made.rig.connect(), made.starts))
    yield made
    task.cancel()
    await asyncio.wait([task])


async def test_broken_network_taints_the_node(node: Node) -> None:
    node.network_fault = "nft failed"
    await node.fails("network", "nft failed")
    node.network_fault = ""
    await node.recovers()


async def test_hung_sandboxer_taints_the_node(node: Node) -> None:
    os.kill(node.rig.client.hello.pid, signal.SIGSTOP)
    try:
        await node.fails("sandboxer", "does not respond")
    finally:
        os.kill(node.rig.client.hello.pid, signal.SIGCONT)
    await node.recovers()


@pytest.mark.parametrize(("check", "problem"), [("disk", "cannot write to"), ("sandboxer", "cannot create a cgroup")])
async def test_read_only_directory_or_cgroups_taint_the_node(node: Node, check: str, problem: str) -> None:
    path = node.rig.directory if check == "disk" else trees(node.rig.node)[0]
    shell(f"mount --bind -o ro {path} {path}")
    try:
        await node.fails(check, problem)
    finally:
        shell(f"umount --lazy {path}")
    await node.recovers()


async def test_failing_journal_taints_the_node(node: Node) -> None:
    sandboxer, unlimited = node.rig.client.hello.pid, resource.RLIM_INFINITY
    for pid in (sandboxer, *children(sandboxer)):
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, unlimited))
    try:
        with pytest.raises(SandboxerRefused):
            await node.rig.client.start(assignment("n/refused.0", "true"))
        await node.fails("sandboxer", "journal cannot be written")
    finally:
        resource.prlimit(sandboxer, resource.RLIMIT_FSIZE, (unlimited, unlimited))
    await node.recovers()


async def test_failed_starts_taint_the_node_only_if_its_own_test_fails_too(node: Node) -> None:
    for _ in range(5):
        node.starts.failures += 100
        await asyncio.sleep(node_health.INTERVAL_S)
        assert await node.rig.client.self_test(thorough=True) == ""
    sandboxer = node.rig.client.hello.pid
    limits = resource.prlimit(sandboxer, resource.RLIMIT_NOFILE)
    # With any higher limit, a self-test that is still running could free descriptors below it.
    resource.prlimit(sandboxer, resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        node.starts.failures += 1
        await node.fails("sandboxer", "Too many open files")
    finally:
        resource.prlimit(sandboxer, resource.RLIMIT_NOFILE, limits)
    await node.recovers()


async def test_removed_cgroup_tree_is_restored_with_its_limit(make_rig: Callable[..., Rig]) -> None:
    rig = make_rig()
    client = await rig.connect()
    await client.limit_pids(777)
    before = trees(rig.node)
    shell(f"rmdir {' '.join(before)}")
    assert await client.self_test(thorough=False) == ""
    assert trees(rig.node) == before
    shell(f"grep -qsx 777 {' '.join(f'{tree}/pids.max' for tree in before)}")


async def test_missing_literal_address_fails_unless_it_may_be_translated(tmp_path: Path) -> None:
    with isolated_network():
        shell("ip link add eth0 up type veth peer name other; ip link set other up")
        shell("ip address add 198.18.0.2/24 dev eth0; ip route add default via 198.18.0.1")
        shell("echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind")
        assert "does not have" in await literal(tmp_path, "198.18.0.3").check()
        translated = literal(tmp_path, "192.0.2.1")
        assert await translated.check() == ""
        assert "does not have" in translated.warning

        address = literal(tmp_path, "198.18.0.2")
        assert await address.check() == ""
        shell("ip address flush eth0")
        assert "does not have" in await address.check()
        assert "does not have" in await literal(tmp_path, "198.18.0.2").check(), "also after a restart"
        shell("ip address add 198.18.0.2/24 dev eth0")
        assert await address.check() == ""
