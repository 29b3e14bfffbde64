"""The client accepts a provisional answer only if no replica has a quorum, and then stays with that replica."""

from __future__ import annotations

import asyncio

from aiohttp import web

from scheduler.model.responses.jobs import JobDetail, JobWriteResponse
from skerry.cli.common import Target, call
from skerry.client.client import Client
from tests.support.fakes.http_api import JOB, hangs, job_response, replica


class Replica:
    """Answers with or without a quorum, and counts its requests. It gives its own name as the job's."""

    def __init__(self, name: str, *, has_quorum: bool) -> None:
        self.name, self.has_quorum, self.requests = name, has_quorum, 0

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.requests += 1
        if self.has_quorum:
            return job_response(request, job=self.name)
        if request.query.get("prefer_quorum"):
            problem = {"code": "no-quorum", "retryable": True, "details": {"provisional": True}}
            return web.json_response(problem, status=503)
        return job_response(request, job=self.name, provisional=True)


def source(response: JobDetail | JobWriteResponse) -> tuple[str, bool]:
    """Return the replica that answered, and whether it did so provisionally."""
    return response.job, response.provisional


async def test_replica_with_a_quorum_is_preferred():
    minority, majority = Replica("n1", has_quorum=False), Replica("n2", has_quorum=True)
    async with replica(minority.answer) as first, replica(majority.answer) as second:
        for request in (lambda client: client.jobs.submit(JOB), lambda client: client.jobs.get("hello")):
            async with Client([first, second], token="t") as client:
                assert source(await request(client)) == ("n2", False)


async def test_only_replica_is_asked_once():
    minority = Replica("n1", has_quorum=False)
    async with replica(minority.answer) as address, Client([address], token="t") as client:
        assert (await client.jobs.submit(JOB)).provisional
    assert minority.requests == 1


async def test_silent_replicas_get_only_a_short_time(monkeypatch):
    monkeypatch.setattr("skerry.client.failover.PROVISIONAL_AFTER_S", 0)
    async with (
        replica(Replica("n1", has_quorum=False).answer) as first,
        replica(hangs) as second,
        Client([first, second], token="t", timeout_s=3600) as client,
    ):
        assert (await client.jobs.submit(JOB)).provisional


async def test_client_follows_its_job_until_the_replica_has_merged():
    one, other = Replica("n1", has_quorum=False), Replica("n2", has_quorum=False)
    async with (
        replica(one.answer) as first,
        replica(other.answer) as second,
        Client([first, second], token="t") as client,
    ):
        assert source(await client.jobs.submit(JOB)) == ("n1", True)
        other.has_quorum = True  # but it does not know the job
        assert source(await client.jobs.get("hello")) == ("n1", True)
        one.has_quorum = True
        assert source(await client.jobs.get("hello")) == ("n1", False)
        one.has_quorum = False
        assert source(await client.jobs.get("hello")) == ("n2", False)


async def test_command_line_says_once_why_it_retries(capsys):
    refusals = [{"code": "no-quorum", "retryable": True, "detail": "n3 has no quorum"}] * 3

    async def answer(request: web.Request) -> web.StreamResponse:
        return web.json_response(refusals.pop(), status=503) if refusals else job_response(request)

    async with replica(answer) as address:
        await asyncio.to_thread(
            call, Target((address,), "t", "table", 60, None), lambda client: client.jobs.submit(JOB)
        )
    assert capsys.readouterr() == ("", "n3 has no quorum; retrying for up to 60 s\n")
