"""The rebalancer with real workloads: the two examples of its guide."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root

BUSY = {"command": ["/bin/sh", "-c", "while :; do :; done"], "terminationGracePeriodSeconds": 0}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path_factory.mktemp("rebalancing") / "cluster")
    running.start("--replicas", "1", "--agents", "2", "--agent-cpu", "200m")
    try:
        yield running
    finally:
        running.json("dev", "stop")


def submit(cluster: CliCluster, name: str, cpu: str, *options: str, **fields: Any) -> None:
    file = cluster.directory.parent / "job.json"
    resources = {"requests": {"cpu": cpu, "memory": "16Mi"}, "limits": {"cpu": cpu}}
    file.write_text(json.dumps({"name": name, "command": ["/bin/sleep", "600"], "resources": resources, **fields}))
    cluster.json("run", str(file), *options)


def running_on(cluster: CliCluster, job: str) -> list[str]:
    return sorted(
        allocation["node"]
        for allocation in cluster.json("job", "show", job)["allocations"]
        if allocation["state"] == "running"
    )


def test_hot_node_is_relieved_and_then_left_alone(cluster: CliCluster) -> None:
    cluster.json("node", "cordon", "a2")
    submit(cluster, "busy", "30m", "--wait", replicas=2, **BUSY)
    cluster.json("node", "uncordon", "a2")
    until(lambda: cluster.run("rebalance", "--dry-run").stdout, accept=lambda text: "is younger than 300 s" in text)
    assert "not enabled in pool default" in cluster.run("rebalance").stderr

    enable = (
        "pool",
        "rebalancing",
        "default",
        "--strategy",
        "balance",
        "--window",
        "2",
        "--cooldown",
        "1",
        "--min-age",
        "0",
    )
    cluster.json(*enable, "--manual")
    shown = until(
        lambda: cluster.run("rebalance", "--dry-run").stdout, accept=lambda text: "balance would move 1" in text
    )
    assert "expected" in shown
    assert running_on(cluster, "busy") == ["a1", "a1"]

    cluster.json(*enable, "--score-load")
    until(lambda: running_on(cluster, "busy"), accept=lambda nodes: nodes == ["a1", "a2"])
    explained = until(lambda: cluster.run("explain", "busy").stdout, accept=lambda text: "measured-load" in text)
    assert "to balance load: a1 was at" in explained
    assert "moves from a1 to a2 to balance load" in cluster.run("events").stdout
    until(lambda: cluster.run("rebalance", "--dry-run").stdout, accept=lambda text: "within the threshold" in text)


@pytest.mark.slow
def test_blocked_large_job_runs_after_defragmentation(cluster: CliCluster) -> None:
    cluster.json("pool", "rebalancing", "default", "--off")
    cluster.run("stop", "busy")
    submit(cluster, "small", "80m", "--wait", replicas=2)
    assert running_on(cluster, "small") == ["a1", "a2"]
    submit(cluster, "large", "180m", "--no-wait")
    assert "0 of 2 nodes fit" in cluster.run("explain", "large").stdout
    cluster.json("pool", "rebalancing", "default", "--strategy", "defragment", "--cooldown", "1", "--manual")
    until(lambda: cluster.run("rebalance").stdout, accept=lambda text: "default/large.0 then fits on" in text)
    until(lambda: running_on(cluster, "large"), accept=bool)
    until(lambda: running_on(cluster, "small"), accept=lambda nodes: len(nodes) == 2 and nodes[0] == nodes[1])
    assert "to make room for default/large.0" in cluster.run("pool", "show", "default").stdout
