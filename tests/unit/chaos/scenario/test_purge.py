"""A run purges its own jobs, and no others."""

from __future__ import annotations

from chaos.backends.protocols import ApiResponse, NotSent
from chaos.scenario.purge import purge_jobs
from scheduler.model.responses.jobs import JobList
from tests.support.fakes.responses import document_of
from tests.support.virtual_loop import run_virtually


class Replicas:
    """n1 is down. n2 answers purges with the `refusals` first."""

    replicas = ("n1", "n2")

    def __init__(self, *refusals):
        self.jobs = ["c1/db", "c1/db-run-2", "c1/mine", "default/db"]
        self.refusals = list(refusals)

    async def request(self, replica, path, *, body=None, timeout_s):
        if replica == "n1":
            raise NotSent("unreachable")
        if body is None:
            return ApiResponse(200, document_of(JobList, jobs=[{"job": job} for job in self.jobs]))
        if self.refusals:
            return self.refusals.pop()
        self.jobs.remove(path.removeprefix("/v1/jobs/").removesuffix("/purge"))
        return ApiResponse(200, {})


def test_job_and_its_overlapping_runs_are_purged_once_they_have_finished():
    api = Replicas(ApiResponse(409, {"code": "bad-job-change"}))
    assert run_virtually(purge_jobs(api, ["c1/db", "c1/never-submitted"]))
    assert api.jobs == ["c1/mine", "default/db"]
