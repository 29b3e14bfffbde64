"""HTTP/1.1 connections to endpoints, and the pool of idle ones. httptools parses the responses.

aiohttp's client is not used: it repeats requests outside the retry budget, drops header bytes that are not UTF-8, and
does not say whether a failed request was sent.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final, cast

import httptools

from skerry.gateway.messages import HEAD_BYTES_MAX, join_fields

BUFFER_BYTES: Final = 256 << 10
"""Reading from an endpoint pauses while this much of its response waits for the client."""
IDLE_S_MAX: Final = 30.0
UNREPEATABLE_IDLE_S_MAX: Final = 1.0
"""A request that cannot be retried takes no connection that was idle for longer: the server may be closing it."""
IDLE_MAX: Final = 1024

Address = tuple[str, int]


class Upstream(asyncio.Protocol):
    """A connection that carries one exchange at a time. After status 101, it carries raw bytes.

    Its coroutines raise OSError once the connection has failed.

    Attributes:
        status: The response's status, or 0 until its headers are complete. Interim responses are skipped.
        length: The response's Content-Length, if it has one.
        complete: Whether the whole response has arrived.
    """

    def __init__(self, address: Address) -> None:
        self.address = address
        self.idle_since_s = 0.0
        self._transport: asyncio.Transport
        self._error: OSError | None = None
        self._readable: asyncio.Future[None] | None = None
        self._writable = asyncio.Event()
        self._writable.set()
        self._parser: httptools.HttpResponseParser | None = None
        self._start_response("")

    def _start_response(self, method: str) -> None:
        self.status, self.reason = 0, b""
        self.headers: list[tuple[bytes, bytes]] = []
        self.fields: dict[bytes, bytes] = {}
        self.length: int | None = None
        self.complete = self.bodiless = self._keep_alive = False
        self._method = method
        self._chunks: list[bytes] = []
        self._buffered = self._head_bytes = self._unparsed = 0

    @property
    def is_open(self) -> bool:
        """Whether the connection has neither failed nor been closed."""
        return self._error is None and not self._transport.is_closing()

    @property
    def reusable(self) -> bool:
        """Whether the response is complete and consumed, and the endpoint keeps the connection open."""
        return self._error is None and self.complete and self._keep_alive and not self._chunks

    def begin(self, method: str, head: bytes) -> None:
        """Send the head of a request."""
        self._start_response(method)
        self._parser = httptools.HttpResponseParser(self)
        if self._error is None:
            self._transport.write(head)

    async def write(self, data: bytes) -> None:
        """Send bytes, and wait while the endpoint does not accept more."""
        if self._error is not None:
            raise self._error
        self._transport.write(data)
        await self._writable.wait()

    async def read_head(self) -> None:
        """Wait for the response's status and headers."""
        while not self.status:
            await self._wait()

    async def buffer_body(self) -> None:
        """Wait for the whole response, which must be smaller than `BUFFER_BYTES`."""
        while not self.complete:
            await self._wait()

    def take(self) -> bytes:
        """Return the part of the body that has arrived since the last call."""
        data, self._chunks = b"".join(self._chunks), []
        if self._buffered >= BUFFER_BYTES and self._error is None:
            self._transport.resume_reading()
        self._buffered = 0
        return data

    async def read(self) -> bytes:
        """Return the next part of the body, or b"" at its end."""
        while not self._chunks and not self.complete:
            await self._wait()
        return self.take()

    def fail(self, error: OSError) -> None:
        """Abort the connection, and make its coroutines raise `error`."""
        if self._error is None:
            self._error, self._parser = error, None
            self._transport.abort()
            self._writable.set()
            self._wake()

    def close(self) -> None:
        """Abort the connection."""
        self.fail(ConnectionAbortedError("the gateway closed the connection"))

    async def _wait(self) -> None:
        if self._error is not None:
            raise self._error
        self._readable = asyncio.get_running_loop().create_future()
        await self._readable

    def _wake(self) -> None:
        if self._readable is not None and not self._readable.done():
            self._readable.set_result(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Transport callback."""
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Transport callback. A body without framing ends when the connection is closed normally."""
        unframed = self.length is None and b"transfer-encoding" not in self.fields
        self.complete |= bool(self.status) and unframed and exc is None and self._error is None
        self.fail(ConnectionResetError("the endpoint closed the connection"))

    def pause_writing(self) -> None:
        """Transport callback."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Transport callback."""
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        """Transport callback. Bytes that belong to no request end the connection, so they reach no other client."""
        if self.status == 101:
            self.on_body(data)
        elif self._parser is None or self.complete:
            self.close()
        elif self._unparsed > HEAD_BYTES_MAX:
            self.fail(ConnectionError("the response headers are too large"))
        else:
            self._unparsed += len(data)
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                if self.status != 101:
                    self.close()
                elif rest := data[upgrade.args[0] :]:
                    self.on_body(rest)
            except httptools.HttpParserError:
                self.fail(ConnectionError("the response is not valid HTTP/1.1, or its headers are too large"))
        self._wake()

    def on_message_begin(self) -> None:
        """Parser callback."""
        _require(not self.status)
        self.reason, self.headers = b"", []

    def on_status(self, reason: bytes) -> None:
        """Parser callback."""
        self.reason += reason

    def on_header(self, name: bytes, value: bytes) -> None:
        """Parser callback. Trailers are dropped."""
        self._head_bytes += len(name) + len(value) + 4
        _require(self._head_bytes <= HEAD_BYTES_MAX)
        if not self.status:
            self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        """Parser callback."""
        assert self._parser is not None, "it is calling"
        status = self._parser.get_status_code()
        if 100 <= status < 200 and status != 101:
            return
        fields = join_fields(self.headers)
        _require(100 <= status < 600 and fields.get(b"transfer-encoding", b"chunked").strip(b" ").lower() == b"chunked")
        self.length = int(fields[b"content-length"]) if b"content-length" in fields and status != 101 else None
        self.status, self.fields, self._unparsed = status, fields, 0
        self._keep_alive = status != 101 and self._parser.should_keep_alive()
        self.complete = self.bodiless = status in (204, 304) or (self._method == "HEAD" and status != 101)

    def on_body(self, chunk: bytes) -> None:
        """Parser callback."""
        _require(not self.bodiless)
        self._chunks.append(chunk)
        self._unparsed = 0
        self._buffered += len(chunk)
        if self._buffered >= BUFFER_BYTES:
            self._transport.pause_reading()

    def on_message_complete(self) -> None:
        """Parser callback."""
        self.complete = self.status >= 200


def _require(valid: bool) -> None:
    """Stop the parser unless the response is valid."""
    if not valid:
        raise ValueError("invalid response")


class Pool:
    """Idle connections by address. The most recently used one is reused first."""

    def __init__(self) -> None:
        self._idle: dict[Address, list[Upstream]] = {}
        self._count = 0

    async def connect(self, address: Address, timeout_s: float, *, repeatable: bool) -> Upstream:
        """Return an idle connection or a new one. Raises OSError, in which case nothing was sent."""
        idle = self._idle.get(address)
        oldest_s = time.monotonic() - (IDLE_S_MAX if repeatable else UNREPEATABLE_IDLE_S_MAX)
        while idle and idle[-1].idle_since_s >= oldest_s:
            self._count -= 1
            if (upstream := idle.pop()).is_open:
                return upstream
        async with asyncio.timeout(timeout_s):
            return (await asyncio.get_running_loop().create_connection(lambda: Upstream(address), *address))[1]

    def release(self, upstream: Upstream) -> None:
        """Keep a connection whose request was sent completely, or close it if it cannot be reused."""
        if upstream.reusable and self._count < IDLE_MAX:
            upstream.idle_since_s = time.monotonic()
            self._idle.setdefault(upstream.address, []).append(upstream)
            self._count += 1
        else:
            upstream.close()

    def prune(self, idle_s_max: float = IDLE_S_MAX) -> None:
        """Close the connections that have been idle for `idle_s_max`."""
        oldest_s = time.monotonic() - idle_s_max
        for idle in self._idle.values():
            for connection in idle:
                if connection.idle_since_s <= oldest_s:
                    connection.close()
            idle[:] = [connection for connection in idle if connection.is_open]
        self._idle = {address: idle for address, idle in self._idle.items() if idle}
        self._count = sum(map(len, self._idle.values()))
