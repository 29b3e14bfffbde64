"""Connections that never finish their TLS handshake are limited, and a burst of handshakes is spread out."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
import ssl
from itertools import pairwise
from pathlib import Path

import pytest
import uvloop
from aiohttp import web

from cluster.identity.certificates import Authority, Credentials
from cluster.identity.principal import Role
from cluster.net.handshakes import PER_ITERATION
from cluster.net.interfaces import ListenLimits
from cluster.net.tcp import listen

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.fixture
def credentials(tmp_path: Path) -> Credentials:
    Authority.create(tmp_path, "test").provision(tmp_path / "n1", Role.REPLICA, "n1", 600)
    return Credentials(tmp_path / "n1")


async def respond(request: web.BaseRequest) -> web.Response:
    return web.Response(text=request.remote)


def client_hello(context: ssl.SSLContext) -> bytes:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


def test_hellos_that_arrive_together_on_open_connections_are_answered_a_few_at_a_time(
    credentials: Credentials, run
) -> None:
    async def burst() -> list[int]:
        listener = await listen(respond, "127.0.0.1:0", key="test", tls=credentials.api)
        with contextlib.ExitStack() as stack:
            address = ("127.0.0.1", listener.port)
            clients = [stack.enter_context(socket.create_connection(address)) for _ in range(10 * PER_ITERATION)]
            for _ in range(10 * len(clients)):  # enough iterations to accept them all
                await asyncio.sleep(0)
            for client in clients:
                client.sendall(client_hello(credentials.client))
            answered = [0]
            async with asyncio.timeout(30):
                while answered[-1] < len(clients):
                    await asyncio.sleep(0)
                    answered.append(len(select.select(clients, [], [], 0)[0]))
        await listener.close()
        return [after - before for before, after in pairwise(answered)]

    assert max(run(burst())) <= 2 * PER_ITERATION


def test_a_silent_connection_is_closed_after_the_header_timeout(credentials: Credentials, run) -> None:
    async def stay_silent() -> None:
        limits = ListenLimits(header_timeout_s=0.05)
        listener = await listen(respond, "127.0.0.1:0", key="test", limits=limits, tls=credentials.api)
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        assert await asyncio.wait_for(reader.read(), 30) == b""
        writer.close()
        await writer.wait_closed()
        await listener.close()

    run(stay_silent())


def test_the_oldest_unfinished_handshakes_are_dropped(credentials: Credentials, run) -> None:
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
