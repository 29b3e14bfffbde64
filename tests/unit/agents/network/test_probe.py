"""The agent's pings to other nodes. The end-to-end test of `skerry doctor` sends them through a real tunnel."""

from __future__ import annotations

import math
from ipaddress import IPv4Network

import pytest

from agents.network import host
from agents.network.probe import SMALL_BYTES, largest_passing, probe_peers
from agents.network.ruleset import Node
from scheduler.model.agent_protocol import ProbeRequest
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet
from testbed.clusters.isolated_cluster import isolated_network


@pytest.mark.parametrize("limit", [SMALL_BYTES, 1349, 1350, 8949])
def test_search_finds_the_largest_size_unless_time_is_up(limit):
    assert largest_passing(lambda size: size <= limit, 8950, math.inf) == limit
    assert largest_passing(lambda size: size <= limit, 8950, 0.0) == SMALL_BYTES


@pytest.mark.root
@pytest.mark.netns
async def test_loopback_peer_is_local_only_if_its_gateway_is_on_this_machine():
    subnet = IPv4Network("10.192.0.0/24")
    node = Node(cluster="c", name="a1", address="127.0.0.1", network=ClusterNetwork(), subnet=subnet, dns_port=1)
    nodes = {
        "here": NodeSubnet("here", "127.0.0.1", "10.192.1.0/24"),
        "elsewhere": NodeSubnet("elsewhere", "127.0.0.1", "10.192.2.0/24"),
    }
    with isolated_network():
        await host.run("ip", "address", "add", "10.192.1.1/32", "dev", "lo")
        reply = await probe_peers(ProbeRequest(1, ("here", "elsewhere", "10.192.1.1")), node, 1450, nodes)
    assert [path.result for path in reply.paths] == ["local", "unreachable", "untested"]
