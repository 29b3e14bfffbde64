"""An application is created, refused as a whole, pruned and removed through the command line."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root


def job(name: str, script: str = "true", **fields: Any) -> dict[str, Any]:
    command = ["/bin/sh", "-c", f"{script}; exec sleep 600"]
    probe = {"exec": {"command": ["/bin/true"]}}  # without one, --wait takes 5 s
    return {"name": name, "command": command, "readinessProbe": probe, "terminationGracePeriodSeconds": 0, **fields}


def config_map(name: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"COLOUR": name}}


def web(settings: str) -> dict[str, Any]:
    return job("web", envFrom=[{"configMapRef": {"name": settings}}])


DB = job(
    "db",
    "echo kept >/data/application-row",
    volumes=[{"name": "data", "local": {"name": "data"}}],
    volumeMounts=[{"name": "data", "mountPath": "/data"}],
)


def test_application_is_updated_and_removed_as_a_unit(cluster: CliCluster, tmp_path: Path) -> None:
    def run(documents: list[dict[str, Any]], *options: str, code: int = 0) -> dict[str, Any]:
        file = tmp_path / "shop.yaml"
        file.write_text("\n---\n".join(map(json.dumps, documents)))
        return cluster.json("run", str(file), *options, code=code)

    def members() -> dict[str, str]:
        return {member["member"]["name"]: member["state"] for member in cluster.json("app", "show", "shop")["members"]}

    def states() -> dict[str, str]:
        return {job["job"]: job["state"] for job in cluster.json("job", "ls")["jobs"]}

    run([job("separate")])
    run([config_map("blue"), web("blue"), DB, job("worker")], "--app", "shop", "--wait")

    batch = {"name": "db", "kind": "batch", "command": ["/bin/true"]}
    refused = run([config_map("red"), web("red"), batch], "--app", "shop", "--prune", code=1)["error"]
    assert (refused["code"], refused["object"]) == ("bad-job-change", "job default/db")
    assert refused["message"].startswith(f"{tmp_path / 'shop.yaml'}: job default/db: ")
    assert refused["message"].endswith("nothing was changed")
    assert members() == {"blue": "", "web": "running", "db": "running", "worker": "running", "data": "ready"}

    run([config_map("green"), web("green"), DB], "--app", "shop", "--prune", "--wait")
    assert members().keys() == {"green", "web", "db", "data"}, "the old config map goes once the rollout is done"
    assert [config_map["name"] for config_map in cluster.json("config-map", "ls")["items"]] == ["green"]

    removed = cluster.run("app", "rm", "shop")
    assert (removed.returncode, "volume default/data: kept" in removed.stdout) == (0, True), removed.stderr
    until(lambda: "stopping" not in states().values(), "the allocations have exited")
    assert [name for name, state in states().items() if state != "stopped"] == ["default/separate"]
    assert cluster.run("app", "ls").stdout.split()[-4:] == ["default/shop", "0", "1", "0"]
    rows = cluster.directory.glob("a*/volumes/local/default/data/data/application-row")
    assert [file.read_text() for file in rows] == ["kept\n"]

    run([DB], "--app", "shop", "--wait")
    cluster.json("app", "rm", "shop", "--volumes")
    assert cluster.json("volume", "ls")["volumes"] == []
    assert cluster.json("app", "rm", "shop", code=1)["error"]["code"] == "no-such-application"
