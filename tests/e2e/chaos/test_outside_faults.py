"""Signals from outside Skerry are told as observed faults, and make the trace accuse nobody."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skerry.dev.control import DevControl
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root

JOB = """
name = "web"
kind = "service"
on_disconnect = "stop"
terminationGracePeriodSeconds = 1
command = ["/bin/sleep", "600"]
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path / "cluster")
    running.start("--replicas", "3", "--agents", "2", "--no-gateway", "--set", "lease.duration_ms=3000")
    try:
        yield running
    finally:
        running.run("chaos", "heal")
        running.run("dev", "stop")


def dashboard_state(cluster: CliCluster) -> dict[str, Any]:
    address, token = re.split(r"/[?#]token=", json.loads((cluster.directory / "dev.json").read_text())["ui_url"])
    request = urllib.request.Request(f"{address}/api/state", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def running_copy(cluster: CliCluster) -> dict[str, Any] | None:
    (allocation,) = cluster.json("job", "show", "web")["allocations"]
    return allocation if allocation["state"] == "running" else None


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_crashed_node_and_frozen_replica_are_observed_and_not_accused(cluster: CliCluster, tmp_path: Path) -> None:
    (tmp_path / "web.toml").write_text(JOB)
    cluster.json("run", str(tmp_path / "web.toml"), "--wait")
    old, pids = until(lambda: running_copy(cluster)), asyncio.run(DevControl(cluster.directory).pids())
    node, follower = old["node"], next(name for name in ("n1", "n2") if name != cluster.json("status")["leader"])
    dashboard_state(cluster)

    # As `docker kill` does: nobody is left to see the workload exit.
    for pid in (pids[node], parent_of(old["pid"]), old["pid"]):
        os.kill(pid, signal.SIGKILL)
    os.kill(pids[follower], signal.SIGSTOP)
    try:
        state = until(
            lambda: dashboard_state(cluster),
            accept=lambda state: (
                state["stale_s"] is None
                and not next(replica["responding"] for replica in state["replicas"] if replica["id"] == follower)
            ),
        )
    finally:
        os.kill(pids[follower], signal.SIGCONT)
    processes = {member["id"]: member["process"] for member in (*state["replicas"], *state["nodes"])}
    assert (processes[node], processes[follower]) == ("exited", "running")

    until(lambda: running_copy(cluster), accept=lambda copy: copy and copy["node"] != node)
    cluster.json("chaos", "heal")
    until(lambda: cluster.run("status").returncode == 0 and len(dashboard_state(cluster)["observed"]) >= 2)
    shown = " ".join(fault["text"] for fault in dashboard_state(cluster)["observed"])
    assert f"{follower} was frozen for at least" in shown
    assert f"{node} stopped running without a shutdown" in shown

    trace = str(cluster.directory / "trace")
    story = until(lambda: cluster.run("trace", "explain", trace).stdout, accept=lambda text: "found that" in text)
    assert cluster.json("trace", "check", trace)["ok"]
    assert f"Observed: {follower} was frozen for at least" in story
    assert f"Observed: {node} stopped running without a shutdown" in story
    assert "the trace does not show whether the old process had ended by then" in story
    assert not re.search("ran twice|ran at once", story)
