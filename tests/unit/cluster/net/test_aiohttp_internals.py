"""The private attributes of aiohttp that we read still exist, and still mean the same."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from aiohttp import web

from cluster.net.aiohttp_internals import AppRunner, CheckedRequestHandler, CountingServer
from testbed.polling import eventually

HEAD_BYTES_MAX = 200
POST = b"POST / HTTP/1.1\r\nHost: x\r\n"
HEADER = b"X-Padding: " + b"a" * 100 + b"\r\n"


class Exchange:
    """One connection without a socket. `handled` lists the length of each body that was read, or the error."""

    def __init__(self) -> None:
        self.handled: list[int | str] = []
        self.is_handling = asyncio.Event()
        self.server = CountingServer(self._handle)
        self.transport = Mock(is_closing=lambda: False, get_extra_info=lambda *_: None)
        self.connection = CheckedRequestHandler(
            self.server, head_bytes_max=HEAD_BYTES_MAX, loop=asyncio.get_running_loop(), access_log=None
        )
        self.connection.connection_made(self.transport)

    def send(self, *pieces: bytes) -> None:
        for piece in pieces:
            self.connection.data_received(piece)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.is_handling.set()
        if "Upgrade" in request.headers:
            websocket = web.WebSocketResponse()
            await websocket.prepare(request)
            async for message in websocket:
                self.handled.append(len(message.data))
            return websocket
        try:
            self.handled.append(len(await request.read()))
        except ConnectionError as error:
            self.handled.append(str(error))
        return web.Response()


@pytest.fixture
async def exchange() -> AsyncIterator[Exchange]:
    opened = Exchange()
    yield opened
    opened.connection.connection_lost(None)
    await opened.server.shutdown(1)


async def test_count_agrees_with_the_public_list_of_connections(exchange: Exchange) -> None:
    assert exchange.server.count == len(exchange.server.connections) == 1


async def test_oversized_head_closes_the_connection(exchange: Exchange) -> None:
    exchange.send(POST, HEADER, HEADER)
    assert exchange.connection.is_head_too_large
    await eventually(lambda: exchange.transport.close.called, "the connection is closed")
    assert exchange.handled == []


async def test_bodies_and_earlier_heads_do_not_count_towards_the_limit(exchange: Exchange) -> None:
    for _ in range(3):
        exchange.is_handling.clear()
        exchange.send(POST, HEADER, b"Content-Length: 600\r\n\r\n")
        await eventually(exchange.is_handling.is_set, "the handler runs")
        exchange.send(bytes(300), bytes(300))
        assert not exchange.connection.is_head_too_large
    await eventually(lambda: exchange.handled == [600] * 3, "all bodies are read")


async def test_websocket_frames_do_not_count_towards_the_limit(exchange: Exchange) -> None:
    exchange.send(
        b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    await eventually(exchange.is_handling.is_set, "the handler runs")
    frame = bytes([0x82, 0x80 | 100]) + bytes(4 + 100)  # binary, with a mask of 4 bytes and a payload of 100
    exchange.send(frame, frame, frame)
    assert not exchange.connection.is_head_too_large
    await eventually(lambda: exchange.handled == [100] * 3, "all messages are read")


async def test_malformed_body_raises_an_error_in_its_reader(exchange: Exchange) -> None:
    exchange.send(POST, b"Transfer-Encoding: chunked\r\n\r\n")
    await eventually(exchange.is_handling.is_set, "the handler runs")
    exchange.send(b"not a chunk size\r\n")
    await eventually(lambda: exchange.handled == ["the request body is malformed"], "the reader fails")


@pytest.mark.parametrize("is_application", [False, True], ids=["listener", "application"])
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timeout", "cancellation"])
async def test_request_may_finish_just_as_shutdown_stops_waiting(is_application: bool, is_cancelled: bool) -> None:
    loop, logger = asyncio.get_running_loop(), Mock()
    is_handling, may_finish = asyncio.Event(), asyncio.Event()

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        is_handling.set()
        await may_finish.wait()
        return web.Response()

    if is_application:
        application = web.Application()
        application.router.add_post("/", handle)
        runner = AppRunner(application, access_log=None, logger=logger)
        await runner.setup()
        connection = runner.server()
    else:
        connection = CheckedRequestHandler(
            CountingServer(handle), head_bytes_max=HEAD_BYTES_MAX, loop=loop, access_log=None, logger=logger
        )
    transport = Mock(is_closing=lambda: False, get_extra_info=lambda *_: None)
    connection.connection_made(transport)
    connection.data_received(POST + b"\r\n")
    await is_handling.wait()

    shutdown = asyncio.create_task(connection.shutdown(60 if is_cancelled else 1e-9))
    await asyncio.sleep(0)  # it now waits for the request, and the short timeout expires in this iteration
    may_finish.set()
    if is_cancelled:
        shutdown.cancel()
    await asyncio.wait([shutdown])
    connection.connection_lost(None)

    assert transport.write.call_args.args[0].startswith(b"HTTP/1.1 200")
    assert connection.logger is logger
    logger.exception.assert_not_called()
