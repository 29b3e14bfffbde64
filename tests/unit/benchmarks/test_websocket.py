"""The simulated nodes' WebSocket client, against aiohttp's server."""

from __future__ import annotations

from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from benchmarks.submit.nodes import Issuer
from benchmarks.submit.websocket import BareNetwork
from cluster.identity.certificates import Credentials
from cluster.net.interfaces import ChannelClosed, DialRefused
from skerry.dev.credentials import provision


async def echo(request: web.Request) -> web.StreamResponse:
    if "Authorization" not in request.headers:
        return web.Response(status=429, headers={"Retry-After": "7"})
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    async for message in socket:
        if message.data == b"close":
            break
        await socket.send_bytes(message.data)
    return socket


@pytest.mark.parametrize("tls", [False, True])
async def test_messages_of_every_length_encoding_and_a_refusal(tmp_path: Path, tls: bool) -> None:
    provision(tmp_path, tmp_path, "bench", {"n1": ()}, ())
    network = BareNetwork()
    network.tls = Issuer(tmp_path, 0).context("node-0") if tls else None
    app = web.Application()
    app.router.add_get("/", echo)
    server = Server(app)
    await server.start_server(ssl=Credentials(tmp_path / "n1").links if tls else None)
    async with server:
        address = f"{server.host}:{server.port}"
        with pytest.raises(DialRefused) as refused:
            await network.dial(address, "/", headers={})
        assert (refused.value.status, refused.value.header("Retry-After")) == (429, "7")

        channel = await network.dial(address, "/", headers={"Authorization": "x"})
        messages = [b"m" * size for size in (0, 125, 126, 65_535, 65_536, 1 << 20)]
        for message in messages:
            await channel.send_bytes(message)
        assert [await channel.receive() for _ in messages] == messages
        await channel.send_bytes(b"close")
        with pytest.raises(ChannelClosed):
            await channel.receive()
