"""Helpers for tests of the chaos proxy and of fault leases."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
from aiohttp import web

from tests.support.traces.emits import validate

STOCK_PATHS = ("/proxies", "/proxies/{p}", "/proxies/{p}/toxics", "/proxies/{p}/toxics/{t}", "/populate", "/reset")


class Events:
    """Collects trace events."""

    def __init__(self) -> None:
        self.all: list[tuple[str, dict[str, Any]]] = []

    def emit(self, kind: str, /, **fields: Any) -> None:
        """Record one event."""
        validate(kind, fields)
        self.all.append((kind, fields))

    def heals(self) -> list[tuple[str, str]]:
        """Return (ID, by) of each heal that is not that of a single toxic."""
        return [(f["id"], f["by"]) for kind, f in self.all if kind == "heal" and "by" in f]

    async def wait_for_heals(self) -> list[tuple[str, str]]:
        """Return `heals` as soon as there is one."""
        async with asyncio.timeout(30):
            while not self.heals():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return self.heals()


@contextlib.asynccontextmanager
async def serving(app: web.Application) -> AsyncIterator[str]:
    """Serve `app` on loopback, and yield its base URL."""
    runner = web.AppRunner(app, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def stock_toxiproxy(api: str) -> AsyncIterator[str]:
    """Expose only Toxiproxy's own API of the Skerry proxy at `api`. This stands in for a real Toxiproxy server."""

    async def forward(request: web.Request) -> web.Response:
        headers = {"Authorization": request.headers.get("Authorization", "")}
        url, body = api + request.raw_path, await request.read()
        async with aiohttp.request(request.method, url, data=body, headers=headers) as response:
            return web.Response(status=response.status, body=await response.read(), content_type="application/json")

    async def version(request: web.Request) -> web.Response:
        return web.Response(text="2.5.0")

    app = web.Application()
    app.add_routes([web.get("/version", version), *(web.route("*", path, forward) for path in STOCK_PATHS)])
    async with serving(app) as url:
        yield url
