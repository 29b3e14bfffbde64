"""Opening, closing and reopening a client, and the errors for misuse."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from aiohttp import web

from cluster.errors import OutcomeUnknown
from skerry.client.client import Client
from skerry.client.transport import CONCURRENT_CALLS_MAX
from skerry.errors import ClientMisused
from tests.support.fakes.http_api import JOB, accepts, hangs, replica


@pytest.mark.parametrize(
    "use",
    [
        lambda client: client.cluster.status(),
        lambda client: client.nodes.cordon("a1"),
        lambda client: client.locks.lock("deploy").acquire(),
        lambda client: anext(client.events.stream()),
        lambda client: anext(client.cluster.backup()),
    ],
)
async def test_using_a_closed_client_is_an_error(use: Callable[[Client], Awaitable[Any]]) -> None:
    client = Client(["127.0.0.1:1"], token="t")
    with pytest.raises(ClientMisused, match="async with"):
        await use(client)
    async with client:
        pass
    with pytest.raises(ClientMisused, match="async with"):
        await use(client)
    await client.__aexit__(None, None, None)


async def test_opening_twice_fails_and_leaves_the_client_open() -> None:
    async with replica(accepts) as address, Client([address], token="t") as client:
        with pytest.raises(ClientMisused, match="share it"):
            await client.__aenter__()
        await client.jobs.submit(JOB)


async def test_reopened_client_uses_a_new_session() -> None:
    sessions = iter(("s1", "s2"))

    async def numbers(request: web.Request) -> web.StreamResponse:
        if request.path == "/v1/sessions":
            return web.json_response({"session": next(sessions)})
        return web.json_response({"node": "a1", "index": 1, "outcome": request.query.get("session")})

    async with replica(numbers) as address:
        client = Client([address], token="t")
        for session in ("s1", "s2"):
            async with client:
                assert (await client.nodes.cordon("a1")).outcome == session, "the other one was closed with the client"


def test_a_client_serves_one_event_loop_at_a_time() -> None:
    client = Client(["127.0.0.1:1"], token="t", timeout_s=0.1)

    async def more_than_have_a_turn() -> None:
        async with client:
            await asyncio.gather(
                *(client.cluster.status() for _ in range(CONCURRENT_CALLS_MAX + 1)), return_exceptions=True
            )

    async def elsewhere() -> None:
        with pytest.raises(ClientMisused, match="another event loop"):
            await client.cluster.status()

    async def here() -> None:
        async with client:
            await asyncio.to_thread(asyncio.run, elsewhere())

    for scenario in (more_than_have_a_turn, more_than_have_a_turn, here):
        asyncio.run(scenario())


async def test_write_in_flight_at_close_has_unknown_outcome() -> None:
    sent = asyncio.Event()

    async def takes(request: web.Request) -> web.StreamResponse:
        sent.set()
        return await hangs(request)

    async with replica(takes) as address:
        async with Client([address], token="t") as client:
            writing = asyncio.create_task(client.jobs.submit(JOB, request_id="first"))
            await sent.wait()
        with pytest.raises(OutcomeUnknown, match="may have taken effect"):
            await writing


async def test_trailing_newline_is_stripped_from_the_token() -> None:
    async def echoes(request: web.Request) -> web.StreamResponse:
        return web.json_response({"name": request.headers["Authorization"]})

    async with replica(echoes) as address, Client([address], token="t\n") as client:
        assert (await client.tokens.whoami()).name == "Bearer t"
    with pytest.raises(ClientMisused, match="single line"):
        Client([address], token="t\nu")
