"""A fake HTTP API for tests of the client, and typical handlers for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from aiohttp import web

from scheduler.model.responses.jobs import JobDetail, JobWriteResponse
from tests.support.api_calls import as_json, fake_response

JOB = {"name": "hello", "command": ["/bin/true"]}
Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def replica(answer: Answer) -> AsyncIterator[str]:
    """An API on an ephemeral port that handles every request with `answer`."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def job_response(request: web.Request, **fields: object) -> web.Response:
    """Respond to a read or a write of a job."""
    kind = JobDetail if request.method == "GET" else JobWriteResponse
    return web.json_response(as_json(fake_response(kind, fields)))


async def hangs(_: web.Request) -> web.StreamResponse:
    await asyncio.Event().wait()
    raise AssertionError("never reached")


async def accepts(request: web.Request) -> web.StreamResponse:
    """Accept a job write, and return its request ID as the outcome."""
    return job_response(request, outcome=(await request.json())["request_id"])


async def refuses(_: web.Request) -> web.StreamResponse:
    problem = {"code": "no-quorum", "detail": "no majority", "retryable": True, "outcome": "not-done"}
    return web.json_response(problem, status=503)
