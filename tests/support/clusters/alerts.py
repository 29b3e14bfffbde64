"""Search the alerts and warnings in a replica's status."""

from __future__ import annotations

from testbed.clusters.replicas import ReplicaCluster


async def reported(cluster: ReplicaCluster, via: str, text: str) -> bool:
    status = await cluster.call("GET", "/v1/status", via=via)
    return any(text in line for line in (*status["alerts"], *status["warnings"]))
