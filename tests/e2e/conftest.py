"""The development cluster that end-to-end tests share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from cluster.errors import SkerryError
from skerry.client import SyncClient
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    """Three replicas and four agents, with the default settings. Tests use it through `cluster`."""
    running = CliCluster(tmp_path_factory.mktemp("dev") / "cluster")
    running.start("--replicas", "3", "--agents", "4")
    try:
        yield running
    finally:
        running.json("dev", "stop")
        assert running.cgroups() == []


@pytest.fixture(scope="module")
def cluster(shared_cluster: CliCluster) -> Iterator[CliCluster]:
    """The shared cluster, without the jobs and routes of earlier files. A test must heal the faults that it injects."""
    yield shared_cluster
    for route in shared_cluster.json("route", "ls")["routes"]:
        shared_cluster.json("route", "rm", route["route"])
    with SyncClient(directory=shared_cluster.directory) as client:

        def is_purged(job: str) -> bool:
            try:
                client.jobs.purge(job)
            except SkerryError as error:  # it is refused until the job's allocations have stopped
                return error.code == "no-such-job"
            return True

        jobs = [row["job"] for row in shared_cluster.json("job", "ls")["jobs"]]
        for job in jobs:
            client.jobs.stop(job)
        until(lambda: all(map(is_purged, jobs)), "the jobs of the file are purged")
