"""The client reports a failed write as "not done" only when that is certain, and otherwise as "unknown"."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import web

from cluster.errors import OutcomeUnknown
from skerry.client.client import Client
from skerry.errors import ApiError, Unreachable, exit_code
from tests.support.fakes.http_api import JOB, Answer, accepts, hangs, job_response, refuses, replica


async def breaks(request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.close()
    return web.Response()


async def gateway(_: web.Request) -> web.StreamResponse:
    return web.Response(status=504, text="<html>the upstream timed out</html>")


async def login(_: web.Request) -> web.StreamResponse:
    return web.Response(text="<html>who are you?</html>")


@pytest.mark.parametrize("answer", [hangs, breaks, gateway])
async def test_a_write_that_was_sent_and_not_answered_is_unknown_and_names_its_request_id(answer: Answer) -> None:
    async with replica(answer) as address, Client([address], token="t", timeout_s=0.6) as client:
        with pytest.raises(OutcomeUnknown) as caught:
            await client.jobs.submit(JOB, request_id="first")
    assert caught.value.outcome == "unknown"
    assert exit_code(caught.value) == 6
    assert "--request-id first" in caught.value.hint


async def test_an_event_stream_whose_replica_dies_is_unreachable() -> None:
    async def dies(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b'{"index":1}\n')
        assert request.transport is not None
        request.transport.abort()
        return response

    async with replica(dies) as address, Client([address], token="t") as client:
        events = client.events.stream()
        assert await anext(events) == {"index": 1}
        with pytest.raises(Unreachable, match="event stream"):
            await anext(events)


async def test_server_that_is_not_a_replica_is_skipped() -> None:
    async with replica(login) as other, replica(accepts) as fine:
        async with Client([other], token="t", timeout_s=0.6) as client:
            for call in (client.cluster.status(), anext(client.events.stream())):
                with pytest.raises(Unreachable, match="not a Skerry replica"):
                    await call
        async with Client([other, fine], token="t") as client:
            assert (await client.jobs.submit(JOB, request_id="first")).outcome == "first"


async def test_a_read_that_is_not_answered_is_unreachable() -> None:
    async with replica(hangs) as address, Client([address], token="t", timeout_s=0.6) as client:
        with pytest.raises(Unreachable):
            await client.cluster.status()


async def test_write_that_reached_no_replica_is_not_done(unused_tcp_port: int) -> None:
    async with Client([f"http://127.0.0.1:{unused_tcp_port}"], token="t", timeout_s=0.6) as client:
        with pytest.raises(Unreachable) as caught:
            await client.jobs.submit(JOB, request_id="first")
    assert caught.value.outcome == "not-done"


async def test_write_rejected_by_all_replicas_is_not_done() -> None:
    async with replica(refuses) as address, Client([address], token="t", timeout_s=0.6) as client:
        with pytest.raises(ApiError) as caught:
            await client.jobs.submit(JOB, request_id="first")
    assert caught.value.outcome == "not-done"


async def test_rejection_is_reported_in_preference_to_a_connection_error(unused_tcp_port: int) -> None:
    async with (
        replica(refuses) as address,
        Client([address, f"http://127.0.0.1:{unused_tcp_port}"], token="t", timeout_s=1.05) as client,
    ):
        for _ in range(3):  # regardless of which replica was tried last
            with pytest.raises(ApiError, match="no majority"):
                await client.cluster.status()


async def test_a_hanging_replica_leaves_time_for_the_others_and_they_get_the_same_request_id() -> None:
    async with (
        replica(hangs) as hanging,
        replica(accepts) as fine,
        Client([hanging, fine], token="t", timeout_s=2.0) as client,
    ):
        assert (await client.jobs.submit(JOB, request_id="first")).outcome == "first"


async def reads_otherwise(_: web.Request) -> web.StreamResponse:
    problem = {"code": "request-id-reused", "detail": "used for another request", "outcome": "not-done"}
    return web.json_response(problem, status=409)


async def test_request_id_conflict_after_a_lost_response_tries_the_next_replica() -> None:
    async with (
        replica(breaks) as taken,
        replica(reads_otherwise) as newer,
        replica(accepts) as older,
        Client([taken, newer, older], token="t", timeout_s=5.0) as client,
    ):
        assert (await client.jobs.submit(JOB, request_id="first")).outcome == "first"


async def test_a_request_id_that_was_used_for_another_request_is_refused_at_once() -> None:
    async with replica(reads_otherwise) as address, Client([address], token="t", timeout_s=5.0) as client:
        with pytest.raises(ApiError, match="another request"):
            await client.jobs.submit(JOB, request_id="first")


async def gives(request: web.Request) -> web.StreamResponse:
    return web.Response(body=b"all") if request.path == "/v1/backup" else web.json_response({"v": 1, "members": []})


async def test_a_backup_does_not_wait_for_a_replica_that_hangs() -> None:
    async with (
        replica(hangs) as hanging,
        replica(gives) as fine,
        Client([hanging, fine], token="t", timeout_s=1.0) as client,
        asyncio.timeout(10),
    ):
        assert [piece async for piece in client.cluster.backup()] == [b"all"]


async def test_stalled_backup_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(request: web.Request) -> web.StreamResponse:
        return await (hangs if request.path == "/v1/backup" else gives)(request)

    monkeypatch.setattr("skerry.client.resources.cluster.BACKUP_READ_TIMEOUT_S", 0.1)
    async with replica(silent) as address, Client([address], token="t") as client, asyncio.timeout(10):
        with pytest.raises(Unreachable):
            [piece async for piece in client.cluster.backup()]


async def test_backup_without_quorum_fails_within_the_client_timeout() -> None:
    async def waits(request: web.Request) -> web.StreamResponse:
        stale = request.path == "/v1/members"
        return await (hangs if request.path == "/v1/backup" else gives if stale else refuses)(request)

    async with replica(waits) as address, Client([address], token="t", timeout_s=0.5) as client, asyncio.timeout(10):
        with pytest.raises(ApiError, match="no majority"):
            [piece async for piece in client.cluster.backup()]


async def gone(_: web.Request) -> web.StreamResponse:
    problem = {"code": "no-such-member", "detail": "the cluster has no member n1", "retryable": False}
    return web.json_response(problem, status=404)


async def test_member_removal_succeeds_when_its_response_is_lost() -> None:
    async with replica(breaks) as leaving, replica(gone) as successor:
        async with Client([leaving, successor], token="t", timeout_s=2.0) as client:
            assert (await client.members.remove("n1")).id == "n1"
        async with Client([successor], token="t", timeout_s=2.0) as client:
            with pytest.raises(ApiError, match="no member n1"):
                await client.members.remove("n1")


async def test_unusual_job_name_is_escaped_in_the_path() -> None:
    asked = []

    async def lists(request: web.Request) -> web.StreamResponse:
        asked.append(request.path_qs)
        return job_response(request)

    async with replica(lists) as address, Client([address], token="t") as client:
        await client.jobs.get("../nodes")
        await client.jobs.get("a b/ü?x=1")
    assert asked == ["/v1/jobs/../nodes", "/v1/jobs/a%20b/%C3%BC%3Fx%3D1"]


async def test_failed_backup_reports_the_rejection_not_the_dead_replica() -> None:
    async def answers(request: web.Request) -> web.StreamResponse:
        return await refuses(request) if request.path == "/v1/backup" else web.json_response({"v": 1, "members": []})

    async with replica(refuses) as dead:
        pass
    async with replica(answers) as address, Client([address, dead], token="t") as client:
        with pytest.raises(ApiError, match="no majority"):
            await anext(client.cluster.backup())


async def test_last_retry_does_not_turn_a_rejection_into_unknown() -> None:
    async def refuses_late(request: web.Request) -> web.StreamResponse:
        await asyncio.sleep(0.25)
        return await refuses(request)

    async with replica(refuses_late) as address, Client([address], token="t", timeout_s=0.9) as client:
        with pytest.raises(ApiError, match="no majority") as caught:
            await client.jobs.submit(JOB)
    assert exit_code(caught.value) == 4
