"""A cluster that runs a counting service, for tests of live migration."""

from __future__ import annotations

import contextlib
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from testbed.polling import until
from tests.support.images import CACHE, stock


def submit(cluster: IsolatedCluster, job: dict[str, Any]) -> None:
    file = cluster.directory.parent / "job.json"
    file.write_text(json.dumps(job))
    cluster.json("run", str(file), "--wait", "--wait-timeout=90")


@contextlib.contextmanager
def cluster_with_counter(directory: Path) -> Iterator[IsolatedCluster]:
    job = yaml.safe_load((EXAMPLES / "migration/counter.yaml").read_text()) | {"image": f"oci:{stock('busybox')}"}
    job["resources"].setdefault("limits", {})["ephemeral-storage"] = "256Ki"  # less than its checkpoint
    job["volumes"] = [{"name": "settings", "configMap": {"name": "settings", "optional": True}}]
    job["volumeMounts"] = [{"name": "settings", "mountPath": "/etc/settings"}]
    options = ("--driver=gvisor", "--no-gateway", f"--set=images.layout_dirs={CACHE}")
    with isolated_cluster(directory, *options, agents=2) as cluster:
        until(lambda: all(n["labels"]["skerry/driver.gvisor"] == "true" for n in cluster.json("node", "ls")["nodes"]))
        submit(cluster, job)
        yield cluster


def served(cluster: IsolatedCluster) -> tuple[tuple[str, int], int]:
    """The counter's endpoint, and the value that it serves there."""
    [allocation] = cluster.json("job", "show", "counter")["allocations"]
    endpoint = cluster.address_of(allocation["node"]), allocation["ports"][0]["hostPort"]

    def get() -> int:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with (
            contextlib.suppress(OSError, ValueError),
            opener.open("http://{}:{}/".format(*endpoint), timeout=5) as page,
        ):
            return int(page.read())
        return 0

    return endpoint, until(get)
