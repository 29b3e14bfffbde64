"""Migrate an ``oci`` workload with CRIU. Run by ``make test-criu``.

Two sandboxers do it in the QEMU test machine, which works on any host. A whole cluster is too slow under emulation, so
it runs on the host, if the ``criu`` in ``PATH`` supports the host's kernel.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import yaml

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import isolated_cluster
from testbed.polling import until
from tests.integration.qemu import criu_machine
from tests.support.clusters.counter_service import served, submit
from tests.support.images import CACHE, stock


def test_oci_workloads_migrate_with_criu(tmp_path: Path) -> None:
    command = criu_machine.command(tmp_path, 'python3.11 -S -s -u tests/criu_case.py; echo "ENDED $?"')
    console = subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, errors="replace", timeout=1500)
    assert "Ran 2 tests" in console, console
    assert "ENDED 0" in console, console


@pytest.mark.root
@pytest.mark.netns
def test_cluster_migrates_and_drains_containers_with_their_memory(tmp_path: Path) -> None:
    checked = subprocess.run(["criu", "check"], capture_output=True, text=True)
    if checked.returncode:
        pytest.skip(f"this CRIU does not work on this kernel: {checked.stderr}")
    counter = yaml.safe_load((EXAMPLES / "migration/counter.yaml").read_text()) | {"image": f"oci:{stock('busybox')}"}
    del counter["runtimeClassName"]
    options = ("--driver=criu", "--no-gateway", f"--set=images.layout_dirs={CACHE}")
    with isolated_cluster(tmp_path, *options, agents=2) as cluster:
        until(
            lambda: [node["labels"].get("skerry/driver.criu") for node in cluster.json("node", "ls")["nodes"]],
            "both nodes have tested CRIU",
            accept=lambda labels: labels == ["true", "true"],
        )
        submit(cluster, counter)
        submit(cluster, {"name": "redis", "image": f"oci:{stock('redis')}", "ports": [{"containerPort": 6379}]})
        until(lambda: cluster.run("exec", "redis", "--", "redis-cli", "set", "key", "kept").stdout == "OK\n")
        assert cluster.run("exec", "counter", "--", "sh", "-c", "rm /bin/vi; echo kept >/file").returncode == 0
        before = served(cluster)[1]

        for name in ("redis", "counter"):
            moved = cluster.json("migrate", f"{name}.0")
            assert (moved["method"], moved["live"]) == ("criu", True), moved
            print(f"{name} was paused for {moved['downtime_ms']} ms")
        assert served(cluster)[1] >= before
        drained = cluster.run("node", "drain", moved["destination"], "--live", "--wait")
        assert (drained.returncode, "with its memory" in drained.stderr) == (0, True), drained.stderr

        assert served(cluster)[1] >= before
        assert cluster.run("exec", "redis", "--", "redis-cli", "get", "key").stdout == "kept\n"
        assert cluster.run("exec", "counter", "--", "sh", "-c", "ls /bin/vi; cat /file").stdout == "kept\n"
        outputs = cluster.directory.glob("a*/allocations/default_counter.0@*/stdout")
        counted = [[int(line) for line in output.read_text().split()] for output in outputs]
        numbers = sorted(number for attempt in counted for number in attempt)
        assert (len(counted), numbers) == (3, list(range(1, len(numbers) + 1)))
        assert "FAIL" not in cluster.run("trace", "check", str(cluster.directory / "trace")).stdout
