"""Run ``skerry`` commands against an isolated cluster, and read their results."""

from __future__ import annotations

import asyncio
from typing import Any

from skerry.dev.control import DevControl
from testbed.clusters.isolated_cluster import IsolatedCluster

WAIT = ("--wait", "--wait-timeout=90")


def succeed(cluster: IsolatedCluster, *arguments: str, stdin: str | None = None) -> str:
    ran = cluster.run(*arguments, stdin=stdin)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def allocations(cluster: IsolatedCluster, job: str) -> list[dict[str, Any]]:
    return list(cluster.json("job", "show", job)["allocations"])


def nodes_of(cluster: IsolatedCluster, job: str) -> set[str]:
    return {allocation["node"] for allocation in allocations(cluster, job)}


def control(cluster: IsolatedCluster, operation: str, *names: str) -> None:
    for name in names:
        asyncio.run(getattr(DevControl(cluster.directory), operation)(name))
