from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from chaos.sim.messages import MessageEndpoint
from cluster.network import BROKEN, NORMAL, Response, ChannelClosed
from raft.errors import ProtocolViolation

UPGRADED: Final = Response(101)
HEAD_BYTES: Final = 300
"""Size charged for request or response headers on a throttled link."""


class WireRequest(Struct, frozen=True):
    """A client's first message: an HTTP request or a WebSocket upgrade. Header names are in lower case."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""
    upgrade: bool = False


class StreamHead(Struct, frozen=True):
    """The head of a streamed response. Chunks follow, and an empty chunk ends the body."""

    media: str
    headers: Mapping[str, str]


def lowercase_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers with lower-case names."""
    return {name.lower(): value for name, value in headers.items()}


class DirectChannel:
    """One end of an open WebSocket. Implements the `Channel` protocol."""

    __slots__ = ("_close_s", "_closing", "_end", "_frame_bytes_max")

    def __init__(self, end: MessageEndpoint, frame_bytes_max: int, close_s: float) -> None:
        self._end = end
        self._frame_bytes_max = frame_bytes_max
        self._close_s = close_s
        self._closing = False

    def try_send(self, data: bytes) -> bool:
        """Return False, so that senders always take the path that applies back-pressure."""
        return False

    async def send_bytes(self, data: bytes) -> None:
        """Send one message, waiting while too much is unread. Raises ChannelClosed."""
        try:
            if self._end.send(data, len(data)):
                await self._end.drain()
        except ConnectionError:
            raise ChannelClosed(BROKEN, "ConnectionResetError") from None

    async def receive(self) -> bytes:
        """Return the next message. Raises ChannelClosed or ProtocolViolation."""
        end = self._end
        while not end.inbox or self._closing:
            if self._closing:
                raise ChannelClosed(NORMAL, "closed by this side")
            if end.ended:
                raise self._closed_error(end)
            await end.wait()
        data: bytes = end.take()
        if len(data) > self._frame_bytes_max:
            raise ProtocolViolation(f"a message of {len(data)} bytes, over {self._frame_bytes_max}")
        return data

    async def close(self, reason: str = "") -> None:
        """Perform the closing handshake. A concurrent `receive` raises ChannelClosed."""
        end = self._end
        if end.closed or self._closing:
            return
        self._closing = True
        end.finish((NORMAL, reason[:100]))
        try:
            async with asyncio.timeout(self._close_s):
                await end.interrupt_reader()
                while not end.ended:
                    if end.inbox:
                        end.take()
                    else:
                        await end.wait()
        except TimeoutError:
            pass  # the peer did not respond
        end.close()

    def cut(self) -> None:
        """Abort the connection immediately."""
        self._end.abort(lingers=False)

    async def hang_up(self) -> None:
        """Abort the connection. There are no resources to wait for."""
        self._end.abort(lingers=False)

    def _closed_error(self, end: MessageEndpoint) -> ChannelClosed:
        """Close this end, acknowledging an orderly close, and return the error to raise."""
        if end.error is None and end.close_code is not None:
            code, reason = end.close_code
            end.close((code, ""))
            return ChannelClosed(code, reason)
        end.close()
        return ChannelClosed(BROKEN, "" if end.error is None else type(end.error).__name__)
