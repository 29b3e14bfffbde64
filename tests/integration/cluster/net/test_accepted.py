"""Clients without credentials can neither stall the event loop nor fill a port."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
import uvloop
from aiohttp import web

from cluster.identity.certificates import Authority, Credentials
from cluster.identity.principal import Principal, Role
from cluster.net import accepted
from cluster.net.accepted import TURNS_PER_ITERATION
from cluster.net.interfaces import ChannelClosed, ListenLimits, UpgradeRequest
from cluster.net.tcp import SocketRequest, SocketUpgradeRequest, listen
from scheduler.model.agent_protocol import SESSION_PATH
from scheduler.server.identity import LinkGuard
from tests.support.bursts import largest_step

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
PACED = ListenLimits(pace_anonymous=True)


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


def test_no_step_of_a_handshake_runs_on_the_event_loop(credentials: Credentials, run) -> None:
    threads = []

    class Recording(credentials.api.sslobject_class):
        def do_handshake(self) -> None:
            threads.append(threading.current_thread())
            super().do_handshake()

    async def split_hello() -> None:
        listener = await listen(respond, "127.0.0.1:0", key="test", limits=PACED, tls=credentials.api)
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            hello = client_hello(credentials.client)
            writer.write(hello[:-1])
            _, other = await asyncio.open_connection("127.0.0.1", listener.port, ssl=credentials.client)
            writer.write(hello[-1:])
            assert await reader.read(1) == b"\x16"
        writer.transport.abort()
        other.transport.abort()
        await listener.close()

    credentials.api.sslobject_class = Recording
    run(split_hello())
    assert len(threads) >= 3
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("tls", [True, False], ids=["tls", "clear-text"])
@pytest.mark.parametrize("path", ["/anonymous", "/token"])
def test_bursts_are_paced_until_a_client_authenticates(credentials: Credentials, run, tls: bool, path: str) -> None:
    connections, pipelined, served = 10 * TURNS_PER_ITERATION, 40, []
    head = f"GET {path} HTTP/1.1\r\nHost: test\r\n\r\n".encode()

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.path == "/token":
            SocketRequest(request, request.path).mark_authenticated()
        served.append(request.path)
        return web.Response(text="done")

    async def burst() -> list[int]:
        server, client = (credentials.api, credentials.client) if tls else (None, None)
        listener = await listen(handle, "127.0.0.1:0", key="test", limits=PACED, tls=server)
        async with asyncio.timeout(60):
            streams = [
                await asyncio.open_connection("127.0.0.1", listener.port, ssl=client) for _ in range(connections)
            ]
            for reader, writer in streams:
                writer.write(head)
                await reader.readuntil(b"done")
            for _, writer in streams:
                writer.write(head * pipelined)
            requests = await largest_step(lambda: len(served), connections * (1 + pipelined))
            for _, writer in streams:
                writer.transport.abort()
            closes = await largest_step(lambda: listener.connections, 0)
        await listener.close()
        return [requests, closes]

    for most_in_one_iteration in run(burst()):
        assert (most_in_one_iteration <= 3 * TURNS_PER_ITERATION) == (path == "/anonymous")


@pytest.mark.parametrize("tls", [True, False], ids=["tls", "clear-text"])
@pytest.mark.parametrize("role", [Role.NODE, Role.REPLICA])
def test_messages_and_closes_of_agents_take_turns_and_none_is_lost(
    monkeypatch: pytest.MonkeyPatch, credentials: Credentials, run, tls: bool, role: Role
) -> None:
    connections, turns, received = 40, 2, []
    head = (
        f"GET {SESSION_PATH} HTTP/1.1\r\nHost: test\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    masked_frame = b"\x82\x81\0\0\0\0x"

    async def serve(request: UpgradeRequest) -> None:
        channel = await request.accept(frame_bytes_max=100, close_s=1)
        with contextlib.suppress(ChannelClosed):
            while True:
                received.append(await channel.receive())

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        upgrade = SocketUpgradeRequest(request)
        guard = LinkGuard(Mock(admit=lambda *_: Principal("test", role, "a1")), Mock(), Mock(), Mock())
        await guard.protect({SESSION_PATH: serve})[SESSION_PATH](upgrade)
        assert upgrade.response is not None
        return upgrade.response

    async def burst() -> list[int]:
        server, client = (credentials.api, credentials.client) if tls else (None, None)
        listener = await listen(handle, "127.0.0.1:0", key="test", limits=PACED, tls=server)
        async with asyncio.timeout(60):
            writers = []
            for _ in range(connections):
                reader, writer = await asyncio.open_connection("127.0.0.1", listener.port, ssl=client)
                writer.write(head.encode())
                await reader.readuntil(b"\r\n\r\n")
                writers.append(writer)
            for writer in writers:
                writer.write(masked_frame)
            messages = await largest_step(lambda: len(received), connections)
            for writer in writers:
                writer.transport.abort()
            closes = await largest_step(lambda: listener.connections, 0)
        await listener.close()
        return [messages, closes]

    monkeypatch.setattr(accepted, "AGENT_TURNS_PER_ITERATION", turns)
    for most_in_one_iteration in run(burst()):
        assert (most_in_one_iteration <= 3 * turns) == (role == Role.NODE)


def test_only_anonymous_connections_are_dropped_when_too_many_wait(monkeypatch: pytest.MonkeyPatch, run) -> None:
    async def handle(request: web.BaseRequest) -> web.Response:
        SocketRequest(request, request.path).mark_authenticated()
        return web.Response(text="done")

    async def crowd() -> None:
        listener = await listen(handle, "127.0.0.1:0", key="test", limits=PACED)
        async with asyncio.timeout(5):
            streams = [await asyncio.open_connection("127.0.0.1", listener.port)]
            for _ in range(4):
                streams[0][1].write(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
                await streams[0][0].readuntil(b"done")
                streams.append(await asyncio.open_connection("127.0.0.1", listener.port))
            assert await streams[1][0].read() == b""
        for _, writer in streams:
            writer.transport.abort()
        await listener.close()

    monkeypatch.setattr(accepted, "WATCHED_MAX", 2)
    run(crowd())


def test_a_large_body_survives_tls_and_a_close(credentials: Credentials, run) -> None:
    body = os.urandom(900_000)

    async def echo(request: web.BaseRequest) -> web.Response:
        return web.Response(body=await request.read())

    async def exchange() -> bytes:
        listener = await listen(echo, "127.0.0.1:0", key="test", limits=PACED, tls=credentials.api)
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port, ssl=credentials.client)
        writer.write(b"POST / HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        response = await asyncio.wait_for(reader.read(), 30)
        writer.close()
        await listener.close()
        return response

    assert run(exchange()).endswith(body)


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
