"""A real node restarts containers while it is cut off from the replicas and from its images' source."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skerry.dev.control import DevControl
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.isolated_cluster import isolated_cluster
from testbed.polling import until
from tests.support.images import busybox

pytestmark = [pytest.mark.root, pytest.mark.netns]

SCRIPT = """echo run >>/data/runs; echo "run $(wc -l </data/runs) $PASSWORD $(cat /secret/PASSWORD) $SKERRY_IP"
    until [ -e /data/exit-$(wc -l </data/runs) ]; do sleep 0.2; done; exit 3"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[CliCluster]:
    busybox(tmp_path / "busybox")
    options = ("--driver=gvisor", "--no-gateway", f"--set=images.layout_dirs={tmp_path}")
    with isolated_cluster(tmp_path, *options, agents=1) as running:
        until(lambda: running.json("node", "show", "a1")["labels"]["skerry/driver.gvisor"] == "true")
        yield running


@pytest.mark.slow
def test_node_restarts_containers_without_a_replica(cluster: CliCluster, tmp_path: Path) -> None:
    image = {"image": f"oci:{tmp_path}/busybox:latest", "imagePullPolicy": "Always"}
    variants: dict[str, dict[str, Any]] = {
        "process": {},
        "oci": image,
        "gvisor": image | {"runtimeClassName": "gvisor"},
        "pod": image | {"containers": [{"name": "idle", "command": ["sleep", "600"]}]},
    }
    common = {
        "command": ["sh", "-c", SCRIPT],
        "on_disconnect": "keep",
        "terminationGracePeriodSeconds": 0,
        "envFrom": [{"secretRef": {"name": "db"}}],
        "volumes": [{"name": "db", "secret": {"secretName": "db"}}, {"name": "data", "emptyDir": {}}],
        "volumeMounts": [{"name": "db", "mountPath": "/secret"}, {"name": "data", "mountPath": "/data"}],
    }
    cluster.json("secret", "put", "db", "PASSWORD=hunter2")
    for name, fields in variants.items():
        (tmp_path / "job.json").write_text(json.dumps({"name": name} | common | fields))
        cluster.json("run", str(tmp_path / "job.json"))

    def counters() -> list[Path]:
        return list(cluster.directory.glob("a1/volumes/empty/*/data/runs"))

    def all_have_run(times: int) -> bool:
        return [counter.read_text().count("run") for counter in counters()] == [times] * len(variants)

    until(lambda: all_have_run(1))
    shutil.rmtree(tmp_path / "busybox")
    control = DevControl(cluster.directory)
    asyncio.run(control.kill("n1"))
    asyncio.run(control.kill("a1"))
    asyncio.run(control.start("a1"))
    for counter in counters():
        counter.with_name("exit-1").touch()
    until(lambda: all_have_run(2))

    asyncio.run(control.start("n1"))
    for name in variants:
        until(lambda name=name: cluster.json("job", "show", name)["restarts"] == 1)
        [allocation] = cluster.json("job", "show", name)["allocations"]
        assert allocation["attempt"] == 1
        first, second = (f"run {number} hunter2 hunter2 {allocation['address']}\n" for number in (1, 2))
        assert cluster.run("logs", f"{name}.0", "--raw").stdout == first + second
        assert cluster.run("logs", f"{name}.0", "--raw", "--previous").stdout == first
