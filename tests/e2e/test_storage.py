"""Volumes and storage limits on a real cluster, with Debian's PostgreSQL and nginx."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testbed.clusters.dev_cluster import EXAMPLES, CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    cluster = CliCluster(tmp_path_factory.mktemp("storage") / "cluster")
    try:
        cluster.start("--replicas=1", "--agents=2", "--host-path=/etc/nginx", "--host-path=/var/www")
        yield cluster
    finally:
        cluster.run("dev", "stop")


def batch(cluster: CliCluster, tmp_path: Path, name: str, script: str, code: int, **fields: Any) -> str:
    """Run a batch job to its end, and return what the command printed."""
    file = tmp_path / "job.json"
    job = {"name": name, "kind": "batch", "backoffLimit": 0, "command": ["/bin/sh", "-ec", script], **fields}
    file.write_text(json.dumps(job))
    ran = cluster.run("run", str(file), "--wait")
    assert ran.returncode == code, ran.stdout + ran.stderr + cluster.run("logs", name).stderr
    return ran.stdout + ran.stderr


def test_database_outlives_its_job_until_the_volume_is_removed(nodes: CliCluster, tmp_path: Path) -> None:
    nodes.json("run", str(EXAMPLES / "storage/postgres.yaml"))
    until(lambda: "ready to accept connections" in nodes.run("logs", "postgres").stderr)
    assert nodes.json("volume", "rm", "postgres", code=1)["error"]["code"] == "volume-in-use"
    nodes.json("stop", "postgres")
    volume = {
        "volumes": [{"name": "data", "local": {"name": "postgres"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "securityContext": {"runAsUser": 1000, "fsGroup": 2000, "supplementalGroups": [3000]},
    }
    script = "echo >> /data/PG_VERSION; [ $(stat -c %u:%g /data/base) = 999:2000 ] && id -G | grep -w 3000"
    batch(nodes, tmp_path, "next", script, 0, **volume)
    [listed] = nodes.json("volume", "ls")["volumes"]
    files = nodes.directory / listed["node"] / "volumes"
    assert (files / "local/default/postgres/data/PG_VERSION").exists()
    assert not nodes.json("volume", "ls", "-n", "other")["volumes"]
    outsider = nodes.json("token", "create", "outsider", "--scope", "read", "--namespace", "other")["token"]
    assert not nodes.json("volume", "ls", "--token", outsider)["volumes"]
    nodes.json("volume", "rm", "default/postgres")
    until(lambda: not (files / "local/default/postgres").exists() and not (files / "trash").exists())


@pytest.mark.slow
def test_stock_nginx_gives_its_directories_to_its_worker_user(nodes: CliCluster) -> None:
    nodes.json("run", str(EXAMPLES / "storage/nginx.yaml"), "--wait")
    until(lambda: list(nodes.directory.glob("a*/volumes/empty/*/state/lib/uwsgi")))
    [body] = nodes.directory.glob("a*/volumes/empty/*/state/lib/body")
    assert body.stat().st_uid % 65_536 == 33  # www-data
    nodes.json("stop", "nginx")
    until(lambda: not body.exists())


def test_exceeding_ephemeral_storage_fails_the_attempt_with_the_reason(nodes: CliCluster, tmp_path: Path) -> None:
    limit = {"limits": {"ephemeral-storage": "1Mi"}}
    said = batch(nodes, tmp_path, "big", "head -c 3M /dev/urandom > /var/tmp/big; sleep 600", 1, resources=limit)
    assert "evicted: it exceeded its ephemeral-storage of 1Mi" in said


@pytest.mark.slow
def test_drain_names_a_tied_allocation_which_then_waits_for_its_missing_volume(
    nodes: CliCluster, tmp_path: Path
) -> None:
    def states() -> list[tuple[str, str]]:
        return [(volume["name"], volume["state"]) for volume in nodes.json("volume", "ls")["volumes"]]

    job = {
        "name": "store", "command": ["/bin/sh", "-c", "touch /data/db; exec sleep 600"], "minReadySeconds": 0,
        "terminationGracePeriodSeconds": 0, "volumes": [{"name": "data", "local": {"name": "store"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }  # fmt: skip
    (tmp_path / "job.json").write_text(json.dumps(job))
    nodes.json("run", str(tmp_path / "job.json"), "--wait")
    node = nodes.json("job", "show", "store")["allocations"][0]["node"]
    volume = nodes.directory / node / "volumes/local/default/store"
    until((volume / "data/db").exists)
    drained = nodes.run("node", "drain", node, "--wait")
    assert (drained.returncode, "default/store.0 waits for the node" in drained.stdout) == (0, True), drained
    volume.rename(volume.with_name("stray"))
    nodes.json("node", "uncordon", node)
    until(lambda: states() == [("store", "missing"), ("stray", "unknown")])
    until(lambda: f"are missing on {node}" in nodes.run("job", "show", "store").stdout)
    assert "volume default/store: files are missing" in nodes.run("status").stdout
    assert f"its files are missing on {node}" in nodes.run("events").stdout
    nodes.json("volume", "rm", "store")
    nodes.json("volume", "adopt", "stray")
    until(lambda: states() == [("store", "ready"), ("stray", "ready")])
    nodes.json("stop", "store")


@pytest.mark.slow
def test_waiting_job_does_not_take_the_place_of_an_updated_database(nodes: CliCluster, tmp_path: Path) -> None:
    def run(name: str, *options: str, **fields: Any) -> None:
        job = {"name": name, "command": ["/bin/sleep", "600"], "resources": {"requests": {"cpu": "600m"}}}
        (tmp_path / "job.json").write_text(json.dumps(job | {"minReadySeconds": 0} | fields))
        nodes.json("run", str(tmp_path / "job.json"), *options)

    volume = {"volumes": [{"name": "v", "local": {"name": "kept"}}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    run("kept", "--wait", **volume)
    run("rival", replicas=20)
    run("kept", "--wait", env={"RELEASE": "2"}, **volume)
    nodes.json("stop", "rival")
    nodes.json("stop", "kept")
