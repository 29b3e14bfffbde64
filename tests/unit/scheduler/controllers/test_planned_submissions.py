"""A replica commits a new job together with its plan, counts that plan, and falls back to the queue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster.errors import OutcomeUnknown
from scheduler.controllers.shards import STABLE_LEADER_S
from scheduler.controllers.worker import SchedulingService
from scheduler.model import commands
from tests.support.clusters.shard_cluster import EPOCH_MS, ShardCluster
from tests.support.scheduler.scheduler_world import job
from tests.support.virtual_loop import run_virtually

SUBMIT = commands.SubmitJob(job(replicas=3), "r1", -1, EPOCH_MS)


@asynccontextmanager
async def running() -> AsyncIterator[tuple[ShardCluster, SchedulingService]]:
    """Yield a cluster and the scheduling service of a follower."""
    cluster = ShardCluster(replicas=3, nodes=6, seed=1)
    cluster.start(*cluster.names)
    cluster.elect("n1")
    await asyncio.sleep(5)
    yield cluster, cluster.replicas["n2"].scheduling
    await cluster.stop()


def test_job_takes_one_entry() -> None:
    async def main() -> None:
        async with running() as (cluster, scheduling):
            before = len(cluster.entries)
            await scheduling.submit(SUBMIT, timeout_s=1)
            await asyncio.sleep(1)
            assert len(cluster.entries) - before == 1
            assert len(cluster.events("place", do="bind")) == 3
            assert sum(replica.scheduling.stats.outcomes["placed"] for replica in cluster.replicas.values()) == 3
            assert scheduling.in_flight == 0

    run_virtually(main())


@pytest.mark.parametrize("error", [OutcomeUnknown("no response"), asyncio.CancelledError()])
def test_failed_submission_leaves_nothing_in_flight(error: BaseException) -> None:
    async def main() -> None:
        async with running() as (cluster, scheduling):
            with patch.object(cluster.replicas["n2"], "propose", side_effect=error), pytest.raises(type(error)):
                await scheduling.submit(SUBMIT, timeout_s=1)
            assert scheduling.in_flight == 0

    run_virtually(main())


def test_submission_that_expects_an_existing_job_is_not_planned() -> None:
    async def main() -> None:
        async with running() as (cluster, scheduling):
            applied = await scheduling.submit(replace(SUBMIT, expected_version=1), timeout_s=1)
            assert applied.result.code == "version-conflict"
            assert commands.decode_envelope(cluster.entries[-1]).command.plan is None

    run_virtually(main())


def test_leader_without_a_shard_leaves_planning_to_the_owners() -> None:
    async def main() -> None:
        cluster = ShardCluster(replicas=5, nodes=6, seed=1)
        cluster.start(*cluster.names)
        cluster.elect("n1")
        await asyncio.sleep(STABLE_LEADER_S + 5)
        for number in range(40):
            command = replace(SUBMIT, job=job(f"job-{number}", cpu_millicores=1))
            await cluster.replicas["n1"].scheduling.submit(command, timeout_s=1)
        await asyncio.sleep(1)
        planners = [name for name, replica in cluster.replicas.items() if replica.scheduling.stats.outcomes["placed"]]
        assert planners == ["n2", "n3", "n4", "n5"]
        await cluster.stop()

    run_virtually(main())
