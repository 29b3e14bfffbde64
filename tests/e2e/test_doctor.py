"""`skerry doctor` tests the path between nodes that have their own network namespaces."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.isolated_cluster import IsolatedCluster, isolated_cluster

pytestmark = [pytest.mark.root, pytest.mark.netns]


def paths(cluster: IsolatedCluster, *arguments: str, code: int = 0) -> list[tuple[str, str, str]]:
    findings = cluster.json("doctor", *arguments, code=code)["cluster"]
    return [(each["result"], each["detail"], each["remedy"]) for each in findings if each["check"] == "node paths"]


def change(cluster: IsolatedCluster, node: str, command: str) -> None:
    ran = cluster.on_node(node, "sh", "-ec", command)
    assert ran.returncode == 0, ran.stderr


def drop_on_arrival(match: str) -> str:
    """Return a command that drops packets before they are reassembled, as a firewall on the way would."""
    chain = "add chain ip fault incoming { type filter hook prerouting priority -450; }"
    return f"nft 'add table ip fault; flush table ip fault; {chain}; add rule ip fault incoming {match} drop'"


def test_doctor_finds_a_closed_port_and_a_small_mtu(tmp_path: Path) -> None:
    with isolated_cluster(tmp_path, "--set=network.vxlan_port=4790", agents=2) as cluster:
        for node in ("a1", "a2"):  # a node is ready shortly before it has routes to the others
            change(cluster, node, "until ip route | grep -q onlink; do sleep 0.1; done")
        assert paths(cluster) == [("ok", "2 path(s) between machines carry packets of 1450 bytes", "")]
        token = cluster.run("token", "create", "reader", "--scope", "read").stdout.strip()
        assert [result for result, _, _ in paths(cluster, "--token", token)] == ["skipped"]

        change(cluster, "a2", drop_on_arrival("udp dport 4790"))
        [(result, detail, remedy)] = paths(cluster, code=1)
        assert (result, detail) == ("failed", "no reply through the tunnel from a1 to a2, from a2 to a1")
        assert "open UDP port 4790" in remedy

        change(cluster, "a2", drop_on_arrival("udp dport 4790 ip length > 1400"))
        [(result, detail, remedy)] = paths(cluster, code=1)
        assert result == "failed"
        assert "above 1350 bytes are dropped from a1 to a2" in detail
        assert "agent.network_mtu to 1400" in remedy

        # Both kernels now fragment the outer packets, so a plain ping of the full size passes.
        change(cluster, "a2", "nft delete table ip fault")
        for node in ("a1", "a2"):
            change(cluster, node, "ip link set eth0 mtu 1300")
        [(result, detail, remedy)] = paths(cluster)
        assert result == "warning"
        assert "above 1250 bytes are fragmented" in detail
        assert "agent.network_mtu to 1300" in remedy
