"""``skerry migrate`` and ``skerry node drain --live`` on a real cluster, with gVisor."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from skerry.client.sync import SyncClient
from testbed.polling import until
from tests.support.clusters.counter_service import cluster_with_counter, served, submit
from tests.support.images import stock

pytestmark = [pytest.mark.root, pytest.mark.netns]


@pytest.mark.slow
def test_counter_keeps_its_memory_and_files_and_a_process_is_restarted(tmp_path: Path) -> None:
    with cluster_with_counter(tmp_path) as cluster:
        assert cluster.run("exec", "counter", "--", "sh", "-c", "rm /bin/vi; echo kept >/file").returncode == 0
        endpoint, before = served(cluster)
        with socket.create_connection(endpoint) as closed:  # the server closes first, so it stays in TIME-WAIT
            closed.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert closed.makefile("rb").read().startswith(b"HTTP")
        with socket.create_connection(endpoint):  # runsc can save neither connection
            moved = cluster.json("migrate", "counter.0")
        assert (moved["method"], moved["live"], moved["downtime_ms"] > 0) == ("checkpoint", True, True)
        assert served(cluster)[1] >= before
        assert (
            cluster.address_of(moved["destination"]) in cluster.run("service", "show", "counter", "-o", "json").stdout
        )
        assert cluster.run("exec", "counter", "--", "sh", "-c", "ls /bin/vi; cat /file").stdout == "kept\n"

        redis = {"name": "redis", "image": f"oci:{stock('redis')}", "runtimeClassName": "gvisor"}
        submit(cluster, redis | {"ports": [{"containerPort": 6379}]})
        until(lambda: cluster.run("exec", "redis", "--", "redis-cli", "set", "key", "kept").stdout == "OK\n")
        attempted = cluster.run("migrate", "redis.0")  # an older runsc would kill it, so that is refused
        assert attempted.returncode == 0 or "uses epoll" in attempted.stderr, attempted.stderr
        assert cluster.run("exec", "redis", "--", "redis-cli", "get", "key").stdout == "kept\n"
        cluster.json("stop", "redis")

        submit(cluster, {"name": "plain", "command": ["sleep", "600"]})
        assert "was restarted, because its driver" in cluster.run("migrate", "plain.0").stdout
        refused = cluster.run("migrate", "plain.0", "--to", "a9")
        assert (refused.returncode, "a9 is not registered" in refused.stderr) == (1, True)

        drained = cluster.run("node", "drain", moved["destination"], "--live", "--wait")
        assert (drained.returncode, "with its memory" in drained.stderr) == (0, True), drained.stderr
        with SyncClient(directory=cluster.directory, timeout_s=30) as client:
            listed = [len(client.allocations.migrations(name).migrations) for name in ("counter", "counter.0", "count")]
        assert listed == [2, 2, 0]
        outputs = sorted(cluster.directory.glob("a*/allocations/default_counter.0@*/stdout"), key=_epoch)
        counted = [int(line) for output in outputs for line in output.read_text().split()]
        assert (len(outputs), counted) == (3, list(range(1, len(counted) + 1)))
        assert "FAIL" not in cluster.run("trace", "check", str(cluster.directory / "trace")).stdout


@pytest.mark.slow
def test_live_drain_continues_after_its_client_is_killed(tmp_path: Path) -> None:
    with cluster_with_counter(tmp_path) as cluster, SyncClient(directory=cluster.directory, timeout_s=30) as client:
        [allocation] = cluster.json("job", "show", "counter")["allocations"]
        source = allocation["node"]
        other = {"a1": "a2", "a2": "a1"}[source]
        cluster.json("node", "cordon", other)
        sleeper = {"image": f"oci:{stock('busybox')}", "runtimeClassName": "gvisor", "command": ["sleep", "600"]}
        submit(cluster, sleeper | {"name": "second"})
        submit(cluster, {"name": "plain", "command": ["sleep", "600"]})
        cluster.json("node", "uncordon", other)
        before = served(cluster)[1]

        command = [sys.executable, "-m", "skerry", "node", "drain", source, "--live", "--wait"]
        with subprocess.Popen(command, env=cluster.environment) as draining:
            try:
                until(lambda: client.allocations.migrations("counter").migrations, pause_s=0.02)
            finally:
                draining.kill()
        assert not client.allocations.migrations("plain").migrations, "the client was killed too late to show anything"

        until(lambda: not client.nodes.get(source).allocations)
        assert client.nodes.get(source).state == "draining"
        for name in ("counter", "second"):
            [migration] = client.allocations.migrations(name).migrations
            assert (migration.phase, migration.live) == ("succeeded", True)
        assert served(cluster)[1] >= before
        assert "FAIL" not in cluster.run("trace", "check", str(cluster.directory / "trace")).stdout

        refused = cluster.run("node", "drain", other, "--live")
        assert (refused.returncode, "fits on no other node" in refused.stderr) == (1, True), refused.stderr
        assert "live drain failed" in cluster.run("node", "show", other).stdout


def _epoch(output: Path) -> int:
    return int(output.parent.name.rpartition("@")[2])
