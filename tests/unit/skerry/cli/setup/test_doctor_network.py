"""The findings of `skerry doctor` for the agents' pings, the firewall and the routes."""

from __future__ import annotations

import errno
import socket
import subprocess
from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest

from scheduler.errors import NodeUnreachable
from scheduler.model.agent_protocol import PROBE_PEERS_MAX, ProbeReply
from scheduler.model.networking.network import PeerPath
from scheduler.model.responses.nodes import NodeProbeResponse, NodeSummary
from skerry.cli.setup import doctor
from skerry.cli.setup.doctor_paths import NODES_MAX, check_paths, choose_peers, judge_paths
from testbed.clusters.isolated_cluster import isolated_network
from tests.support.api_calls import fake_response
from tests.support.fakes.client import FakeClient

ADDRESSES = {"a1": "10.0.0.1", "a2": "10.0.0.2"}


def reply(peer: str, result: str, largest: int = 0, mtu: int = 1450) -> ProbeReply:
    return ProbeReply(0, mtu, (PeerPath(peer, result, largest, "a reason"),))


def judged(first: ProbeReply, second: ProbeReply, addresses: dict[str, str] = ADDRESSES) -> list[str]:
    findings = judge_paths({"a1": first, "a2": second}, {}, addresses, 4789)
    return [f"{finding.result}: {finding.detail}; {finding.remedy}" for finding in findings]


@pytest.mark.parametrize(
    ("second", "start", "part"),
    [
        (reply("a1", "ok", 1450), "ok: 2 path(s)", "1450 bytes"),
        (reply("a1", "unreachable"), "failed: no reply through the tunnel from a2 to a1", "open UDP port 4789"),
        (reply("a1", "too-large", 1300), "failed: the MTU is too large", "agent.network_mtu to 1350"),
        (reply("a1", "fragmented", 1300), "warning: the MTU is too large", "agent.network_mtu to 1350"),
        (reply("a1", "ok", 1350, mtu=1350), "warning: the workloads' MTU differs: 1350 on a2", "network_mtu to 1400"),
        (reply("a1", "untested"), "warning: not tested from a2 to a1", "a reason"),
        (ProbeReply(0, failure="the kernel has no VXLAN"), "failed: a2", "no VXLAN"),
    ],
)
def test_one_bad_path_is_named_with_its_remedy(second, start, part):
    [finding] = judged(reply("a2", "ok", 1450), second)
    assert finding.startswith(start)
    assert part in finding


def test_loopback_nodes_are_skipped_on_one_machine_and_fail_on_two():
    loopback = dict.fromkeys(ADDRESSES, "127.0.0.1")
    [finding] = judged(reply("a2", "local"), reply("a1", "local"), loopback)
    assert finding.startswith("skipped")
    [finding] = judged(reply("a2", "unreachable"), reply("a1", "unreachable"), loopback)
    assert finding.startswith("failed")
    assert "set agent.address" in finding


@pytest.mark.parametrize("count", [1, 2, 9, 10, 10_000])
def test_every_node_of_the_bounded_sample_tests_and_is_tested(count):
    plan = choose_peers([f"a{number}" for number in range(count)], Random(0))
    assert len(plan) == min(count, NODES_MAX)
    tested = Counter(peer for node, peers in plan.items() for peer in set(peers) - {node})
    assert {tested[node] for node in plan} == {min(count - 1, PROBE_PEERS_MAX)}


class Agents(FakeClient):
    async def probe(self, node, peers):
        if node == "silent":
            raise NodeUnreachable("no answer")
        return NodeProbeResponse(mtu=1450, failure="", paths=tuple(PeerPath(peer, "ok") for peer in peers))


def node(name: str, *, connected: bool = True, bridge: bool = True) -> NodeSummary:
    fields = {"id": name, "address": name, "connected": connected, "subnet": "-" if bridge else None}
    return fake_response(NodeSummary, fields)


@pytest.mark.parametrize("third", [node("silent"), node("away", connected=False), node("rootless", bridge=False)])
async def test_untested_node_is_named_and_nothing_is_ok(third):
    [finding] = await check_paths(Agents(), [node("a1"), node("a2"), third], 4789)
    assert finding.result == "warning"
    assert finding.detail.startswith(f"not tested from {third.id}")


@pytest.mark.parametrize(("count", "results"), [(1, ["skipped"]), (9, ["ok"]), (10, ["ok", "skipped"])])
async def test_sampled_check_is_labelled_as_a_sample(count, results):
    findings = await check_paths(Agents(), [node(f"a{number}") for number in range(count)], 4789)
    assert [finding.result for finding in findings] == results
    assert ("sample" in findings[-1].detail) == (count == 10)


@pytest.mark.root
@pytest.mark.netns
def test_only_a_firewall_that_the_agent_cannot_open_is_a_problem(monkeypatch):
    def drop_by_default(table: str) -> None:
        chain = "{ type filter hook forward priority 0; policy drop; }"
        subprocess.run(["nft", f"add table {table}; add chain {table} FORWARD {chain}"], check=True)

    with isolated_network():
        drop_by_default("ip filter")
        assert doctor.check_firewall().result == "ok"
        with monkeypatch.context() as patch:
            patch.setitem(doctor.OPENED_WITH, "ip filter FORWARD", "missing-iptables")
            assert doctor.check_firewall().remedy == "install the package iptables"
        drop_by_default("inet own")
        assert "inet own FORWARD drops" in doctor.check_firewall().detail


@pytest.mark.root
@pytest.mark.netns
@pytest.mark.parametrize(("interface", "result"), [("vpn0", "warning"), ("sk0123abcd", "ok")])
def test_only_a_foreign_route_overlaps_the_range(interface, result):
    with isolated_network():
        script = f"link add {interface} up type bridge\naddress add 10.200.0.1/24 dev {interface}\n"
        subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)
        assert [finding.result for finding in doctor.check_range("10.192.0.0/10", "the default")] == [result]
        assert [finding.result for finding in doctor.check_range("172.24.0.0/16", "the cluster's")] == ["ok"]


class NonlocalBindSocket(socket.socket):
    """A socket under `ip_nonlocal_bind`: it binds any address, but has no route from one that the machine lacks."""

    def bind(self, address: tuple[str, int]) -> None:
        self.source = address[0]

    def connect(self, address: tuple[str, int]) -> None:
        if self.source != ADDRESSES["a1"]:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")


@pytest.mark.parametrize(("node", "is_client"), [("a1", False), ("a2", True)])
def test_client_is_recognized_although_it_can_bind_any_address(
    monkeypatch: pytest.MonkeyPatch, node: str, is_client: bool
) -> None:
    status = SimpleNamespace(nodes=[SimpleNamespace(address=ADDRESSES[node])])
    monkeypatch.setattr(doctor, "_is_rootless", lambda: True)
    monkeypatch.setattr(doctor, "call", lambda *_: status)
    monkeypatch.setattr(socket, "socket", NonlocalBindSocket)
    assert doctor._is_client(target=None) == is_client
