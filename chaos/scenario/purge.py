"""Remove the stopped jobs of a run from the cluster, so that they do not fill the job list."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from chaos.backends import paths
from chaos.backends.protocols import Api
from chaos.cluster_status import REQUEST_TIMEOUT_S, StatusReader, until
from scheduler.model.types import run_names

PURGE_TIMEOUT_S: Final = 30.0


async def purge_jobs(api: Api, jobs: Collection[str]) -> bool:
    """Purge these jobs and their overlapping runs, as soon as they have finished. Return whether all are gone."""
    own = {name for job in jobs for name in (job, *run_names(job))}
    status = StatusReader(api)

    async def purge_through(replica: str) -> bool:
        if (listed := await status.jobs(replica)) is None:
            return False
        left = [job.job for job in listed if job.job in own]
        for job in left:
            try:
                await api.request(replica, paths.join(paths.JOBS, job, "purge"), body={}, timeout_s=REQUEST_TIMEOUT_S)
            except ConnectionError:
                break
        return not left

    async def is_over() -> bool:
        for replica in api.replicas:
            if await purge_through(replica):
                return True
        return False

    return bool(await until(is_over, PURGE_TIMEOUT_S))
