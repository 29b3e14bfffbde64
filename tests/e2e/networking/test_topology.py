"""A real mesh, with TLS: two replicas without a link to each other both serve writes, and report their route."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from chaos.checkers import CHECKERS
from chaos.trace.reader import read_trace
from skerry.dev.control import DevCluster
from testbed.clusters.dev_cluster import COMMAND_S, CliCluster


def routes(cluster: CliCluster) -> dict[tuple[str, str], list[str]]:
    """The relays on each route that works."""
    rows = cluster.json("status")["replicas"]
    return {(row["id"], route["to"]): route["via"] for row in rows for route in row["routes"] if route["round_trip_ms"]}


def test_replicas_relay_around_a_cut_link(tmp_path: Path) -> None:
    cluster = CliCluster(tmp_path / "cluster")
    settings = ("--set", "links.topology=mesh", "--set", "raft.election_timeout_ms=2000")
    try:
        dev = DevCluster(cluster.start("--replicas", "3", "--agents", "0", "--no-ui", *settings))
        leader = cluster.json("status")["leader"]
        relay, far = sorted({"n1", "n2", "n3"} - {leader})
        cut = f"chaos inject partition --group replica:{leader} --group replica:{far} --for 100s"
        with subprocess.Popen([sys.executable, "-m", "skerry", *cut.split()], env=cluster.environment) as injecting:
            try:
                deadline = time.monotonic() + COMMAND_S / 2
                while not (found := routes(cluster)).get((leader, far)) == found.get((far, leader)) == [relay]:
                    assert time.monotonic() < deadline, found
                at_far = ("--address", dev.apis[far], "--token", dev.token, "--ca-file", str(dev.ca_file))
                cluster.json("namespace", "set", "relayed", "--weight", "2", *at_far)
                assert [leader, far, relay] in [line.split()[:3] for line in cluster.run("status").stdout.splitlines()]
            finally:
                injecting.terminate()
    finally:
        cluster.run("dev", "stop")
    trace = read_trace(dev.trace)
    assert CHECKERS["relayed-by-members"](trace).ok
    assert CHECKERS["link-cut-silent"](trace).ok is not False
