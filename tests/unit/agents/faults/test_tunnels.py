"""Tunnels to a workload that does not respond."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest
from aiohttp import WSMessage, WSMsgType

from agents.faults import tunnels
from cluster.errors import TooManyRequests


class Channel:
    """A harness that sends these pieces. None stands for its disconnection."""

    def __init__(self, *pieces):
        self._pieces = list(pieces)

    async def receive(self):
        if not self._pieces:
            await asyncio.Event().wait()
        piece = self._pieces.pop(0)
        return WSMessage(WSMsgType.CLOSED if piece is None else WSMsgType.BINARY, piece, None)

    async def send_bytes(self, data):
        pass


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0), backlog=0) as sock:
        yield sock


@pytest.fixture(params=["paused", "cut off"])
def silent_address(request, listener):
    with contextlib.ExitStack() as stack:
        if request.param == "cut off":  # with a full backlog, the kernel drops each SYN
            stack.enter_context(socket.create_connection(listener.getsockname()))
        yield listener.getsockname()


@contextlib.asynccontextmanager
async def only_tunnel(monkeypatch, channel, address):
    monkeypatch.setattr(tunnels, "TUNNELS_MAX", 1)
    monkeypatch.setattr(tunnels, "ABANDONED_AFTER_S", 0)
    node = tunnels.Tunnels()

    async def serve():
        with node.slot() as tunnel, socket.socket() as sock:
            await tunnel.carry(channel, sock, *address)

    task = asyncio.create_task(serve())
    await asyncio.sleep(0.05)
    try:
        yield node, task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_connection_that_its_client_has_closed_makes_room(monkeypatch, silent_address):
    async with only_tunnel(monkeypatch, Channel(b"request", b""), silent_address) as (node, task):
        assert not task.done()  # the client may still be waiting for a response
        with node.slot():
            await asyncio.wait_for(task, 5)


async def test_open_connection_is_kept(monkeypatch, silent_address):
    async with only_tunnel(monkeypatch, Channel(b"request"), silent_address) as (node, task):
        with pytest.raises(TooManyRequests), node.slot():
            pass
        assert not task.done()


async def test_tunnel_ends_with_its_harness(monkeypatch, silent_address):
    async with only_tunnel(monkeypatch, Channel(b"request", None), silent_address) as (_, task):
        await asyncio.wait_for(task, 5)


async def test_data_is_delivered_although_the_harness_disconnects_right_after_it(monkeypatch, listener):
    pieces = [bytes([number]) for number in range(20)]
    async with only_tunnel(monkeypatch, Channel(*pieces, b"", None), listener.getsockname()) as (_, task):
        await asyncio.wait_for(task, 5)
    with listener.accept()[0] as connection, connection.makefile("rb") as stream:
        assert stream.read() == b"".join(pieces)
