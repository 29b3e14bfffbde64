"""Nothing keeps talking to a closed listener, whose port may have a new one in the same process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest
import uvloop

from cluster.net.interfaces import ListenLimits
from cluster.net.tcp import AiohttpNetwork


@pytest.mark.parametrize("pace_anonymous", [False, True])
def test_connection_that_arrives_during_the_close_is_not_served(pace_anonymous: bool) -> None:
    async def response_after_close(iterations: int) -> bytes:
        loop, limits = asyncio.get_running_loop(), ListenLimits(pace_anonymous=pace_anonymous)
        listener = await AiohttpNetwork().listen("127.0.0.1:0", key="test", limits=limits)
        with socket.create_connection(("127.0.0.1", listener.port)) as client, suppress(ConnectionError):
            client.setblocking(False)
            for _ in range(iterations):  # accepting a connection takes several
                await asyncio.sleep(0)
            await listener.close()
            await loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
            async with asyncio.timeout(10):
                return await loop.sock_recv(client, 12)
        return b""

    # Replicas use uvloop. asyncio's own loop never passes such a connection on.
    assert [uvloop.run(response_after_close(iterations)) for iterations in range(6)] == [b""] * 6
