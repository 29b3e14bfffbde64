"""Start the manifests in ``examples/clustered``, and run commands in their allocations."""

from __future__ import annotations

import re

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import IsolatedCluster
from testbed.polling import until
from tests.support.clusters.commands import WAIT, allocations, succeed

CLUSTERED = EXAMPLES / "clustered"
SETTLE_S = 120


def start(cluster: IsolatedCluster, example: str) -> None:
    succeed(cluster, "run", str(CLUSTERED / f"{example}.yaml"), *WAIT)


def addresses(cluster: IsolatedCluster, job: str) -> dict[str, str]:
    """Return the allocations of a job by their addresses."""
    return {allocation["address"]: allocation["id"] for allocation in allocations(cluster, job)}


def output(cluster: IsolatedCluster, allocation: str, script: str) -> str:
    """Return what a shell script prints in an allocation, also if it fails."""
    return cluster.run("exec", allocation, "--", "sh", "-c", script).stdout


def wait_for_output(cluster: IsolatedCluster, allocation: str, script: str, pattern: str) -> re.Match[str]:
    """Repeat a script until its output contains `pattern`."""

    def search() -> re.Match[str] | None:
        print(printed := output(cluster, allocation, script))  # pytest shows it if the wait fails
        return re.search(pattern, printed)

    match: re.Match[str] = until(search, timeout_s=SETTLE_S)
    return match
