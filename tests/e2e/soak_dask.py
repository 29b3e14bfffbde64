"""The Dask example finishes although a worker's node is cut off. It downloads Dask, so only `make soak` runs it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.polling import until
from tests.support import images
from tests.support.clusters.commands import nodes_of, succeed
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns]

PRIMES_BELOW_A_MILLION = 78_498


def dask_image(directory: Path) -> Path:
    """Build an image with the system's Python and the newest Dask."""
    packages = directory / "packages"
    version = Path(images.PYTHON).resolve().name.removeprefix("python")
    options = ("--quiet", "--only-binary=:all:", f"--python-version={version}", f"--target={packages}")
    subprocess.run([sys.executable, "-m", "pip", "install", *options, "distributed"], check=True, timeout=600)
    files = {
        **images.installed(packages),
        "/usr/local/bin/dask": images.script('exec python -m dask "$@"\n'),
    }
    return images.busybox(directory / "image", images.python_files(), files, Env=[f"PYTHONPATH={packages}"])


def test_computation_finishes_while_a_node_is_lost(tmp_path: Path) -> None:
    with cluster_with_images(tmp_path, {"daskdev/dask:latest": dask_image(tmp_path)}) as cluster:
        cluster.json("node", "cordon", "a3")  # keep the scheduler off the node that will be lost
        succeed(cluster, "run", "-", "--wait", stdin=(EXAMPLES / "dask/cluster.yaml").read_text().split("---")[0])
        cluster.json("node", "uncordon", "a3")
        succeed(cluster, "run", str(EXAMPLES / "dask/cluster.yaml"), "--wait", "--wait-timeout=90")
        assert len(workers := nodes_of(cluster, "dask-worker")) > 1
        assert "a3" in workers
        cluster.json("node", "cordon", "a3")
        succeed(cluster, "run", str(EXAMPLES / "dask/primes.yaml"))

        until(lambda: "20% counted" in cluster.run("logs", "dask-primes").stdout)
        cluster.on_node("a3", "ip", "link", "set", "eth0", "down").check_returncode()
        assert "100%" not in succeed(cluster, "logs", "dask-primes")

        until(lambda: cluster.json("job", "show", "dask-primes")["state"] in ("complete", "failed"), timeout_s=300)
        print(output := succeed(cluster, "logs", "dask-primes"))
        assert f"primes: {PRIMES_BELOW_A_MILLION}" in output
        assert re.search(r"transfers: .*': [1-9]", output)
        assert re.search(r"a3 .*lost", succeed(cluster, "node", "ls"))
        until(lambda: "a3" not in nodes_of(cluster, "dask-worker"))
        succeed(cluster, "run", str(EXAMPLES / "dask/cluster.yaml"), "--wait")  # the replacement becomes ready
