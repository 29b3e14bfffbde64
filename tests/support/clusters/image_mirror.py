"""An isolated development cluster that pulls its images from a local registry. Needs root."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from tests.support.images import Registry

MIRROR = "203.0.113.1"


@contextlib.contextmanager
def cluster_with_images(directory: Path, layouts: Mapping[str, Path], replicas: int = 1) -> Iterator[IsolatedCluster]:
    """Run three nodes with a local mirror of Docker Hub and Quay. `layouts` has keys such as ``library/redis:7``."""
    address = f"{MIRROR}:5000"
    mirrors = f"docker.io={address},quay.io={address}"
    settings = (f"--set=images.mirrors={mirrors}", f"--set=images.insecure_registries={address}")
    with isolated_cluster(directory, *settings, replicas=replicas) as cluster:
        subprocess.run(["ip", "address", "add", f"{MIRROR}/32", "dev", "lo"], check=True)
        with Registry(directory, address) as registry:
            for name, layout in layouts.items():
                registry.push(layout, name)
            yield cluster
