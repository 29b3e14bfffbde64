"""Exclusive CPUs, GPUs, I/O limits and pressure on a development cluster."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testbed.cgroups import IS_V2, controller_root
from testbed.clusters.dev_cluster import EXAMPLES, CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root
EVERY = os.sched_getaffinity(0)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path_factory.mktemp("hardware") / "cluster")
    topology = running.directory.parent / "gpus.toml"
    # Every workload sees /dev/full, so only the device cgroup can deny it. No workload sees /dev/kmsg by default.
    text = (EXAMPLES / "hardware/gpus.toml").read_text().replace("nvlink", 'devices = ["/dev/kmsg"]\nnvlink')
    topology.write_text(f'{text}[[gpus]]\nnuma_node = 2\ndevices = ["/dev/full"]\n')
    settings = ("cpu=2", "cpu_policy=static", "topology_policy=single-numa-node", f"gpu_topology={topology}")
    running.start("--replicas", "1", "--agents", "1", "--no-ui", *(f"--set=a1:agent.{setting}" for setting in settings))
    try:
        yield running
    finally:
        running.json("dev", "stop")
        assert running.cgroups() == []


def run(cluster: CliCluster, name: str, script: str, **more: Any) -> None:
    path = cluster.directory.parent / f"{name}.json"
    path.write_text(json.dumps({"name": name, "command": ["/bin/sh", "-c", script], **more}))
    cluster.json("run", str(path), "--wait")


def test_a_pinned_job_takes_its_cpu_from_a_throttled_one_and_returns_it(cluster: CliCluster) -> None:
    run(cluster, "busy", "while :; do :; done", resources={"limits": {"cpu": "50m"}}, terminationGracePeriodSeconds=0)
    (busy,) = cluster.json("job", "show", "busy")["allocations"]
    cluster.json("run", str(EXAMPLES / "hardware/pinned.toml"), "--wait")
    (pinned,) = cluster.json("job", "show", "pinned", "--limits")["allocations"]
    own = set(pinned["cpus"])
    assert len(own) == 1
    assert min(EVERY) not in own, "it is reserved"
    assert (os.sched_getaffinity(pinned["pid"]), os.sched_getaffinity(busy["pid"])) == (own, EVERY - own)
    assert (pinned["kernel"]["cpu_millicores"], pinned["kernel"]["equals_spec"]) == (None, True)
    cgroup = pinned["kernel"]["cgroup"].lstrip("/")
    blkio, cpuset = controller_root("blkio") / cgroup, controller_root("cpuset") / cgroup
    if IS_V2:
        write_rates = re.findall(r"wbps=(\w+)", (blkio / "io.max").read_text())
    else:
        write_rates = (blkio / "blkio.throttle.write_bps_device").read_text().split()[1::2]
    assert set(write_rates) == {str(50 << 20)}
    (numa,) = pinned["mems"]
    assert Path(f"/sys/devices/system/node/node{numa}/cpu{min(own)}").exists()
    assert (cpuset / "cpuset.mems").read_text() == f"{numa}\n"
    # In v1 the file is never empty, so with one NUMA node it does not show that the binding has reached the cgroup.
    assert IS_V2 or (cpuset / "cpuset.memory_migrate").read_text() == "1\n"
    shown = cluster.run("node", "show", "a1").stdout
    assert "static, single-numa-node" in shown
    assert re.search(rf"NUMA node {numa}: \d+.i of memory can still be bound", shown)
    until(lambda: re.search(r"used +(?!0\.0 )[\d.]+ s of CPU time", cluster.run("node", "show", "a1").stdout))

    until(
        lambda: any(
            allocation["pressure_percent"]["cpu"] for allocation in cluster.json("top", "--job", "busy")["allocations"]
        )
    )
    assert "CPU WAIT" in cluster.run("top", "--pressure").stdout.upper()
    cluster.json("stop", "pinned")
    until(lambda: os.sched_getaffinity(busy["pid"]) == EVERY)
    cluster.json("stop", "busy")


def test_a_job_gets_the_linked_gpus_and_no_other_device(cluster: CliCluster) -> None:
    script = "exec 2>/dev/null; ls /dev/kmsg; head -c0 /dev/full || echo denied"
    for name, requests, seen in (("pair", {"gpu": 2}, ["/dev/kmsg", "denied"]), ("plain", {}, ["denied"])):
        run(cluster, name, script, kind="batch", resources={"requests": requests})
        assert [line["text"] for line in cluster.json("logs", name)["lines"]] == seen
    cluster.json("run", str(EXAMPLES / "hardware/training.toml"), "--wait")
    assert cluster.json("job", "show", "training")["allocations"][0]["gpus"] == [2, 3]


def test_gpus_share_a_numa_node_with_the_exclusive_cpu_or_the_job_is_refused(cluster: CliCluster) -> None:
    resources = {"requests": {"gpu": 2}, "limits": {"cpu": 1, "memory": "64Mi"}}
    run(cluster, "near", "true", kind="batch", resources=resources)
    has_second_numa_node = Path("/sys/devices/system/node/node1").exists()
    assert cluster.json("job", "show", "near")["allocations"][0]["gpus"] == [0, 1] or has_second_numa_node
    file = cluster.directory.parent / "wide.json"
    file.write_text(json.dumps({"name": "wide", "command": ["true"], "resources": {"requests": {"gpu": 3}}}))
    assert "3 GPU in 1 NUMA node" in cluster.json("run", str(file), code=1)["error"]["hint"]
