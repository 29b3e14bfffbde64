"""A replica with nondeterministic apply is detected, isolated and repaired."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from testbed.clusters.replicas import ProblemResponse, ReplicaCluster

EVERY = 32
BY_CHANCE = """
import os, secrets
from pathlib import Path
from msgspec.structs import replace
from scheduler.state.apply.jobs import job_lifecycle

original = job_lifecycle.submit

def submit(store, index, command):
    odd = Path(os.environ["SKERRY_REPLICA_DATA_DIR"]) / "odd"
    if odd.exists() and command.job.workload.job == "coin":
        command = replace(command, request_id=secrets.token_hex(8))
    return original(store, index, command)

job_lifecycle.submit = submit
"""


def cluster_in(directory: Path) -> ReplicaCluster:
    cluster = ReplicaCluster(directory, election_timeout_ms=500, more={"SKERRY_RAFT_DIGEST_EVERY": str(EVERY)})
    for replica in cluster.replicas.values():
        replica.before = BY_CHANCE
    return cluster


async def go_wrong(cluster: ReplicaCluster, *names: str, via: str) -> None:
    """Make the named replicas apply the next submission nondeterministically."""
    for name in names:
        (cluster.directory / name / "odd").touch()
    await cluster.submit("coin", via=via)

    async def everywhere() -> bool:
        status = await cluster.call("GET", "/v1/status", via=via)
        return len({row["applied_index"] for row in status["replicas"]}) == 1

    await cluster.until(everywhere)
    for name in names:
        (cluster.directory / name / "odd").unlink()


async def write(cluster: ReplicaCluster, count: int, *, via: str, tag: str) -> None:
    for start in range(0, count, 8):
        await asyncio.gather(*(cluster.submit(f"{tag}{start + offset}", via=via) for offset in range(8)))


async def metrics(cluster: ReplicaCluster, via: str) -> str:
    assert cluster.http is not None
    headers = {"Authorization": f"Bearer {cluster.api_token}"}
    async with cluster.http.get(f"{cluster.url(via)}/metrics", headers=headers) as response:
        return await response.text()


async def one_state(cluster: ReplicaCluster, via: str) -> dict[str, Any]:
    async def same() -> dict[str, Any] | None:
        status = await cluster.call("GET", "/v1/status", via=via)
        rows = status["replicas"]
        well = status["available"] and all(row.get("state") == "ok" for row in rows)
        return status if well and len({(row["applied_index"], row["digest"]) for row in rows}) == 1 else None

    found: dict[str, Any] = await cluster.until(same, 20)
    return found


@pytest.mark.soak
async def test_diverged_follower_is_detected_and_repaired(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        wrong = next(cluster.followers(leader))
        await go_wrong(cluster, wrong, via=leader)
        status = await cluster.call("GET", "/v1/status", via=leader)
        assert len({row["digest"] for row in status["replicas"]}) == 2, "it is wrong, and nobody knows yet"
        await write(cluster, EVERY, via=leader, tag="j")
        status = await one_state(cluster, leader)
        assert status["leader"] == leader
        said = cluster.replicas[wrong].said()
        assert "state-diverged" in said
        assert "is being refetched" in said
        assert len(await cluster.jobs(wrong)) == EVERY + 1
        await cluster.submit("after", via=wrong)


async def test_diverged_leader_transfers_leadership_and_is_repaired(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.start()
        old = await cluster.whole()
        other = next(cluster.followers(old))
        await go_wrong(cluster, old, via=other)
        await write(cluster, EVERY, via=other, tag="j")
        status = await one_state(cluster, other)
        assert status["leader"] != old
        assert "state-diverged" in cluster.replicas[old].said()
        assert f"{old} hands its leadership over" in cluster.replicas[status["leader"]].said()
        assert len(await cluster.jobs(old)) == EVERY + 1, "every acknowledged write is there"


@pytest.mark.soak
async def test_writes_halt_with_an_alert_when_no_majority_agrees(tmp_path: Path) -> None:
    async with cluster_in(tmp_path) as cluster:
        await cluster.start()
        leader = await cluster.whole()
        await go_wrong(cluster, *cluster.followers(leader), via=leader)
        with pytest.raises(ProblemResponse) as caught:
            await write(cluster, 2 * EVERY, via=leader, tag="j")
        assert (caught.value.code, caught.value.outcome) == ("state-diverged", "not-done")
        assert caught.value.problem["hint"]
        status = await cluster.call("GET", "/v1/status", via=leader)
        assert not status["available"]
        assert "no majority agrees" in status["why"]
        assert {row["state"] for row in status["replicas"]} == {"split"}
        assert len(status["alerts"]) == 1
        assert 'skerry_state_consistency{status="split"} 1.0' in await metrics(cluster, leader)
        assert len(await cluster.jobs(leader)) >= 1, "reading goes on"
