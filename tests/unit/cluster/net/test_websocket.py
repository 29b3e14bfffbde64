"""The server end of a WebSocket: directly written frames match aiohttp's, and back-pressure is respected."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock, Mock, call

import aiohttp
import pytest
import uvloop

from cluster.net.interfaces import ChannelClosed, UpgradeRequest
from cluster.net.tcp import AiohttpNetwork, SocketChannel
from testbed.polling import eventually

UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
FULL_BYTES = 64 << 20
"""More than any socket takes unread."""


@asynccontextmanager
async def opened(sent: bytes = b"") -> AsyncIterator[tuple[Any, asyncio.StreamReader]]:
    """An accepted channel to which `sent` was sent, and the bytes that arrive at its other end."""
    accepted: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    done = asyncio.Event()

    async def on_upgrade(request: UpgradeRequest) -> None:
        accepted.set_result(await request.accept(frame_bytes_max=1 << 20, close_s=0.1))
        await done.wait()

    listening = await AiohttpNetwork().listen("127.0.0.1:0", key="x", sockets={"/ws": on_upgrade})
    reader, writer = await asyncio.open_connection(*listening.address.split(":"), limit=1 << 17)
    writer.write(UPGRADE)
    await reader.readuntil(b"\r\n\r\n")
    writer.write(sent)
    try:
        yield await accepted, reader
    finally:
        writer.close()
        done.set()
        await listening.close()


@pytest.mark.parametrize("size", [0, 1, 125, 126, 300, 0xFFFF])
def test_a_small_message_is_the_frame_that_aiohttp_writes(size: int) -> None:
    async def main() -> tuple[bytes, bytes]:
        data = bytes(range(256)) * 256
        async with opened() as (channel, reader):
            await channel.send_bytes(data[:size])
            await channel.send_bytes(b"end")
            frames = await reader.readuntil(b"end")
            assert channel.try_send(data[:size])
            assert channel.try_send(b"end")
            return frames, await reader.readuntil(b"end")

    theirs, ours = uvloop.run(main())
    assert len(ours) > size
    assert ours == theirs


def test_a_large_message_is_left_to_aiohttp() -> None:
    async def main() -> bool:
        async with opened() as (channel, _):
            return bool(channel.try_send(bytes(0x10000)))

    assert not uvloop.run(main())


def test_try_send_fails_until_the_peer_reads() -> None:
    async def main() -> None:
        piece, sent = bytes(60_000), 0
        async with opened() as (channel, reader):
            while channel.try_send(piece):
                sent += 1
                assert sent * len(piece) < FULL_BYTES, "it never was too much"
            await reader.readexactly(sent * (4 + len(piece)))
            await eventually(lambda: channel.try_send(b"again"), "there is room again")
            assert await reader.readexactly(7) == b"\x82\x05again"

    uvloop.run(main())


def test_nothing_is_sent_after_close() -> None:
    async def main() -> None:
        async with opened() as (channel, reader):
            closing = asyncio.ensure_future(channel.close("enough"))
            assert (await reader.readexactly(2))[0] == 0x88
            assert not channel.try_send(b"late"), "its close has gone out, the answer is awaited"
            with pytest.raises(ChannelClosed):
                await channel.send_bytes(b"late")
            await closing
            assert not channel.try_send(b"later")

    uvloop.run(main())


def test_nothing_is_sent_after_abort() -> None:
    async def main() -> bool:
        async with opened() as (channel, _):
            channel.cut()
            return bool(channel.try_send(b"late"))

    assert not uvloop.run(main())


async def test_ping_flood_does_not_starve_other_tasks() -> None:
    ping = aiohttp.WSMessage(aiohttp.WSMsgType.PING, b"there?", None)
    pong = aiohttp.WSMessage(aiohttp.WSMsgType.PONG, b"", None)
    data = aiohttp.WSMessage(aiohttp.WSMsgType.BINARY, b"data", None)
    ws = AsyncMock(receive=AsyncMock(side_effect=[ping, pong, ping, data]))
    receiving = asyncio.ensure_future(SocketChannel(ws, Mock()).receive())
    seen = []
    while not receiving.done():
        await asyncio.sleep(0)
        seen.append(ws.receive.await_count)
    assert seen[:4] == [1, 2, 3, 4], "all were there at once"
    assert (receiving.result(), ws.pong.await_args_list) == (b"data", [call(b"there?")] * 2)


def test_a_ping_is_answered_by_the_accepting_end() -> None:
    async def main() -> None:
        async with opened(b"\x89\x83\0\0\0\0abc") as (channel, reader):
            receiving = asyncio.ensure_future(channel.receive())
            assert await reader.readexactly(5) == b"\x8a\x03abc"
            receiving.cancel()

    uvloop.run(main())
