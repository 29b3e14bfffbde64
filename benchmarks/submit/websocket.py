"""A minimal WebSocket client (RFC 6455) for simulated nodes, with or without TLS.

Real agents each have their own machine. With aiohttp's client, 10,000 of them in one process need more CPU than the
replicas that are being measured, and their dials time out inside that process. The replicas see the same protocol.
TLS is done here too, because the event loop's implementation keeps a buffer of 256 KiB for each connection.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Self, cast

from cluster.net.interfaces import ChannelClosed, DialFailed, DialRefused
from cluster.net.tcp import describe_error, split_address

_BINARY, _CLOSE, _MASKED = 0x82, 0x88, 0x80
_LENGTH_BYTES = {126: 2, 127: 8}
_ZERO_MASK = bytes(4)
_RECORD_BYTES_MAX = 1 << 14
_UPGRADE = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}


class BareChannel(asyncio.Protocol):
    """One connection. Its first message is the head of the HTTP response; all later ones are binary frames.

    Args:
        intercept: Sees each message first. If it returns True, `receive` does not get the message.
    """

    def __init__(self, intercept: Callable[[bytes], bool]) -> None:
        self._intercept = intercept
        self._buffer = bytearray()
        self._messages: deque[bytes] = deque()
        self._arrived = asyncio.Event()
        self._has_head = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail a waiting `receive`."""
        self._arrived.set()

    def data_received(self, data: bytes) -> None:
        """Queue the complete messages. Any other frame closes the connection."""
        buffer = self._buffer
        buffer += data
        if not self._has_head and (end := buffer.find(b"\r\n\r\n")) >= 0:
            self._has_head = True
            self._messages.append(bytes(buffer[:end]))
            del buffer[: end + 4]
        while self._has_head and len(buffer) >= 2:
            if buffer[0] != _BINARY:
                self._transport.close()
                break
            start = 2 + _LENGTH_BYTES.get(buffer[1], 0)
            end = start + (int.from_bytes(buffer[2:start]) or buffer[1])
            if len(buffer) < end:
                break
            message = bytes(memoryview(buffer)[start:end])
            del buffer[:end]
            if not self._intercept(message):
                self._messages.append(message)
        if self._messages:
            self._arrived.set()

    async def handshake(self) -> None:
        """Wait until the connection can carry data; raises ChannelClosed."""

    def write(self, data: bytes) -> None:
        """Send raw bytes; raises ChannelClosed."""
        if self._transport.is_closing():
            raise ChannelClosed
        self._transport.write(data)

    async def send_bytes(self, data: bytes) -> None:
        """Send one message; raises ChannelClosed."""
        size = len(data)
        code = size if size < 126 else 126 if size < 1 << 16 else 127
        length = size.to_bytes(_LENGTH_BYTES[code]) if code in _LENGTH_BYTES else b""
        self.write(bytes((_BINARY, _MASKED | code)) + length + _ZERO_MASK + data)

    async def receive(self) -> bytes:
        """Return the next message; raises ChannelClosed."""
        while not self._messages:
            await self._wait()
        return self._messages.popleft()

    async def _wait(self) -> None:
        if self._transport.is_closing():
            raise ChannelClosed
        self._arrived.clear()
        await self._arrived.wait()

    async def close(self, reason: str = "") -> None:
        """Send a close frame, and close without waiting for the response."""
        if not self._transport.is_closing():
            self.write(bytes((_CLOSE, _MASKED)) + _ZERO_MASK)
            self._transport.close()

    def cut(self) -> None:
        """Abort the connection."""
        self._transport.abort()


class TlsChannel(BareChannel):
    """One connection over TLS."""

    def __init__(self, intercept: Callable[[bytes], bool], context: ssl.SSLContext) -> None:
        super().__init__(intercept)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)
        self._is_established = False

    async def handshake(self) -> None:
        """Complete the TLS handshake; raises ChannelClosed or ssl.SSLError."""
        while not self._is_established:
            with suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                self._is_established = True
            super().write(self._outgoing.read())
            if not self._is_established:
                await self._wait()

    def data_received(self, data: bytes) -> None:
        """Decrypt the complete records. An alert closes the connection."""
        if not self._is_established:
            self._incoming.write(data)
            self._arrived.set()
            return
        # A BIO never shrinks, so it gets a large catalog in pieces.
        for start in range(0, len(data), _RECORD_BYTES_MAX):
            self._incoming.write(data[start : start + _RECORD_BYTES_MAX])
            try:
                while self._incoming.pending:
                    if not (clear := self._tls.read(_RECORD_BYTES_MAX)):
                        raise ssl.SSLZeroReturnError
                    super().data_received(clear)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError:
                self._transport.close()
                return

    def write(self, data: bytes) -> None:
        """Encrypt and send raw bytes; raises ChannelClosed."""
        if self._transport.is_closing():
            raise ChannelClosed
        self._tls.write(data)
        self._transport.write(self._outgoing.read())


class BareNetwork:
    """The parts of `Network` and `Client` that `agents.connection.session.Dialer` uses.

    Args:
        intercept: See `BareChannel`.

    Attributes:
        tls: The context of new connections, or None for clear text.
        on_dialed: Called when a dial has succeeded or failed.
    """

    def __init__(self, intercept: Callable[[bytes], bool] = lambda _: False) -> None:
        self.tls: ssl.SSLContext | None = None
        self.on_dialed: Callable[[], None] = lambda: None
        self._intercept = intercept

    @asynccontextmanager
    async def client(self, **_: object) -> AsyncIterator[Self]:
        """Return this object, which keeps no connections."""
        yield self

    async def dial(self, address: str, path: str, *, headers: Mapping[str, str], **_: object) -> BareChannel:
        """Open a WebSocket to ``host:port``; raises DialRefused or another ConnectionError."""
        try:
            return await self._open(address, path, headers)
        finally:
            self.on_dialed()

    async def _open(self, address: str, path: str, headers: Mapping[str, str]) -> BareChannel:
        channel = TlsChannel(self._intercept, self.tls) if self.tls else BareChannel(self._intercept)
        try:
            await asyncio.get_running_loop().create_connection(lambda: channel, *split_address(address))
        except OSError as error:
            raise DialFailed(describe_error(error)) from None
        try:
            await channel.handshake()
            lines = "".join(f"{name}: {value}\r\n" for name, value in {"Host": address, **_UPGRADE, **headers}.items())
            channel.write(f"GET {path} HTTP/1.1\r\n{lines}\r\n".encode())
            status_line, *fields = (await channel.receive()).decode().split("\r\n")
            if (status := int(status_line.split()[1])) != HTTPStatus.SWITCHING_PROTOCOLS:
                raise DialRefused(status, dict(field.partition(": ")[::2] for field in fields))
        except ssl.SSLError as error:
            channel.cut()
            raise DialFailed(describe_error(error)) from None
        except BaseException:
            channel.cut()
            raise
        return channel
