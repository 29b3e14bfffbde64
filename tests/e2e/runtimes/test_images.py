"""Jobs with images and init containers on a development cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until
from tests.support import images

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path_factory.mktemp("images") / "cluster")
    running.start("--replicas", "1", "--agents", "1", "--no-ui", "--set", f"images.layout_dirs={images.CACHE}")
    try:
        yield running
    finally:
        running.json("dev", "stop")
        assert running.cgroups() == []


def submit(cluster: CliCluster, name: str, *options: str, code: int = 0, **fields: Any) -> None:
    file = cluster.directory.parent / f"{name}.json"
    file.write_text(json.dumps({"name": name, **fields}))
    cluster.json("run", str(file), *options, code=code)


def output(cluster: CliCluster, *arguments: str) -> str:
    return cluster.run("logs", *arguments).stdout


def test_init_container_survives_an_agent_restart_and_ends_with_a_stop(cluster: CliCluster) -> None:
    first = {"name": "first", "command": ["echo", "once"]}
    slow = "trap 'sleep 1; echo cleaned up; exit' TERM; echo waiting; sleep 600 & wait"
    second = {"name": "second", "image": f"oci:{images.stock('busybox')}", "command": ["sh", "-c", slow]}
    submit(cluster, "slow", command=["echo", "main"], initContainers=[first, second])
    waiting = {"default/slow.0": "init container second"}
    until(lambda: cluster.json("job", "show", "slow").get("progress") == waiting)
    assert cluster.run("chaos", "inject", "kill", "--target", "agent:a1", "--for", "200ms").returncode == 0
    until(lambda: (cluster.directory / "logs/a1.log").read_text().count("sandboxer connected") == 2)
    until(lambda: "slow.0: init container second" in cluster.run("job", "show", "slow").stdout)
    cluster.json("stop", "slow")
    until(lambda: cluster.json("job", "show", "slow")["allocations"][0]["state"] == "stopped")
    assert output(cluster, "slow", "-c", "second").split()[1::2] == ["waiting", "cleaned"]
    assert output(cluster, "slow", "-c", "first").count("once") == 1
    assert "main" not in output(cluster, "slow")
    assert "FAIL" not in cluster.run("trace", "check", str(cluster.directory / "trace")).stdout


def test_init_container_fills_a_volume_for_the_main_process(cluster: CliCluster) -> None:
    shared = {"image": f"oci:{images.stock('busybox')}", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    init = {"name": "fill", "command": ["sh", "-c", "echo $(hostname) $SKERRY_ALLOCATION >/data/file"], **shared}
    fields = {"volumes": [{"name": "data", "emptyDir": {}}], "initContainers": [init], **shared}
    submit(cluster, "good", "--wait", kind="batch", restartPolicy="Never", args=["cat", "/data/file"], **fields)
    assert "good-0 default/good.0" in output(cluster, "good")


def test_failed_init_container_fails_the_attempt(cluster: CliCluster) -> None:
    batch = {"kind": "batch", "restartPolicy": "Never", "command": ["echo", "main"]}
    failing = {"name": "migrate", "command": ["sh", "-c", "echo no database >&2; exit 3"]}
    submit(cluster, "bad", "--wait", code=1, **batch, initContainers=[failing])
    end = cluster.json("job", "show", "bad")["allocations"][0]["exit"]
    assert (end["reason"], end["detail"]) == ("start-failed", "init container migrate: exited with code 3: no database")


@pytest.mark.slow
def test_revision_keeps_its_image_and_values_and_a_rollback_returns_to_them(
    cluster: CliCluster, tmp_path: Path
) -> None:
    def publish(version: str) -> str:
        cluster.json("config-map", "put", "pinned", f"MODE={version}")
        return registry.push(images.busybox(tmp_path / version, {"/version": version}), "app:latest")

    with images.Registry(tmp_path) as registry:
        script = 'echo "$(cat /version)/$MODE"; [ "$MODE" = good ] && exec sleep 600'
        submit(
            cluster, "pinned", "--wait", image=publish("good"), command=["sh", "-c", script],
            envFrom=[{"configMapRef": {"name": "pinned"}}], terminationGracePeriodSeconds=0, minReadySeconds=1,
        )  # fmt: skip
        publish("bad")
        cluster.json("job", "scale", "pinned", "2", "--wait")
        until(lambda: "good/good" in output(cluster, "pinned.1"))
        cluster.json("job", "restart", "pinned")
        until(lambda: "bad/bad" in output(cluster, "pinned.0"))
    newest = cluster.json("job", "history", "pinned")["revisions"][0]
    assert [change["field"].split()[0] for change in newest["changes"]] == ["config-map", "image"]
    assert not newest["stable"]
    cluster.json("job", "rollback", "pinned")
    until(lambda: "good/good" in output(cluster, "pinned.0"))
    cluster.json("stop", "pinned")
