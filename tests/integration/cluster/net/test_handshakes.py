"""Connections that never finish their TLS handshake are limited, and do not lock others out."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
import uvloop
from aiohttp import web

from cluster.identity.certificates import Authority, Credentials
from cluster.identity.principal import Role
from cluster.net.interfaces import ListenLimits
from cluster.net.tcp import listen


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_the_oldest_unfinished_handshakes_are_dropped(tmp_path: Path, run) -> None:
    Authority.create(tmp_path, "test").provision(tmp_path / "n1", Role.REPLICA, "n1", 600)
    credentials = Credentials(tmp_path / "n1")

    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response(text=request.remote)

    async def flood() -> None:
        open_before = len(os.listdir("/proc/self/fd"))
        limits = ListenLimits(connections_max=4, header_timeout_s=600)
        listener = await listen(respond, "127.0.0.1:0", key="test", limits=limits, tls=credentials.api)
        async with asyncio.timeout(30):
            silent = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(40)]
            assert [await reader.read() for reader, _ in silent[:-4]] == [b""] * 36
            reader, writer = await asyncio.open_connection("127.0.0.1", listener.port, ssl=credentials.client)
            writer.write(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
            assert (await reader.readuntil(b"127.0.0.1")).startswith(b"HTTP/1.1 200")
            writer.transport.abort()
            await listener.close()
            for reader, writer in silent:
                assert await reader.read() == b""
                writer.close()
                await writer.wait_closed()
        assert len(os.listdir("/proc/self/fd")) <= open_before + 1  # libuv keeps a spare descriptor

    run(flood())
