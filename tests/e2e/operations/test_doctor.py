"""`skerry doctor` on nodes that have their own network namespaces: the paths between them, and missing modules."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agents.sandboxer.linux.firewall import find_tool
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster

pytestmark = [pytest.mark.root, pytest.mark.netns]

NFT_WITHOUT_REJECT = """#!/bin/sh
case "$*" in *"-f -") script=$(cat) ;; esac
case $script in *reject*) echo "Error: Could not process rule: No such file or directory" >&2; exit 1 ;; esac
echo "$script" | %s "$@"
"""
PEERS = "{name: peer, replicas: 2, command: [sleep, '99'], terminationGracePeriodSeconds: 0}"
SCENARIO = """
name = "cut"
duration = "200ms"
cluster = {replicas = 1, agents = 1}
system.files = ["peers.yaml"]
at = [{t = "0s", fault = "isolate", target = "job:peer/0", for = "100ms"}]
expect.check = "true"
"""


def paths(cluster: IsolatedCluster, *arguments: str, code: int = 0) -> list[tuple[str, str, str]]:
    findings = cluster.json("doctor", *arguments, code=code)["cluster"]
    return [
        (finding["result"], finding["detail"], finding["remedy"])
        for finding in findings
        if finding["check"] == "node paths"
    ]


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


@pytest.mark.slow
def test_missing_module_is_named_to_the_node_a_client_and_an_experiment(tmp_path: Path, monkeypatch) -> None:
    """test_small_kernel.py has a kernel that really lacks modules."""
    files = {"nft": NFT_WITHOUT_REJECT % find_tool("nft"), "peers.yaml": PEERS, "cut.toml": SCENARIO}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    cause = "the kernel lacks the module nft_reject_inet"
    with isolated_cluster(tmp_path, "--no-gateway", agents=1) as cluster:
        [network] = [finding for finding in cluster.json("doctor")["machine"] if finding["check"] == "network"]
        assert network["detail"].endswith(f"network faults: {cause}")

        unprivileged = ["setpriv", "--bounding-set", "-all", sys.executable, "-m", "skerry", "doctor"]
        client = subprocess.run(unprivileged, env=cluster.environment, capture_output=True, text=True)
        experiment = cluster.run("chaos", "run", str(tmp_path / "cut.toml"))
        assert (client.returncode, experiment.returncode) == (0, 6)
        for output in (client.stdout, experiment.stdout + experiment.stderr):
            assert f"no bridge network ({cause})" in output
            assert not [advice for advice in ("as root", "privileged", "hostNetwork") if advice in output], output
