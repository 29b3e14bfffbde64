"""HTTP/1.1 requests over asyncio streams, with keep-alive. httptools parses the responses.

Importing aiohttp takes longer than all the rest of a simple command, so the client loads it only for WebSockets.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import httptools

CONNECT_TIMEOUT_S = 2.0
IDLE_S_MAX = 15.0
"""An idle connection is reused for this long, which is well below the replicas' keep-alive timeout."""
READ_BYTES = 1 << 18
HEAD_BYTES_MAX = 1 << 20
BODY_BYTES_MAX = 256 << 20
"""The limit on a body or line that is read whole."""


class NotSent(ConnectionError):
    """No connection could be made, so the request had no effect. The cause is the original error."""


class Response:
    """A response whose body is read on demand. Reading raises OSError if the connection fails or times out."""

    def __init__(self, reader: asyncio.StreamReader, read_timeout_s: float | None) -> None:
        self.status = 0
        self.reusable = False
        """Whether the response was read completely, and the server keeps the connection open."""
        self._reader = reader
        self._read_timeout_s = read_timeout_s
        self._parser = httptools.HttpResponseParser(self)
        self._chunks: list[bytes] = []
        self._has_length = self._complete = False

    async def read_head(self) -> None:
        """Read the status line and the headers."""
        received = 0
        while not self.status:
            if received > HEAD_BYTES_MAX:
                raise ConnectionError("the response headers are too large")
            received += await self._receive()

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives."""
        while self._chunks or not self._complete:
            if self._chunks:
                chunk, self._chunks = b"".join(self._chunks), []
                yield chunk
            else:
                await self._receive()

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield the lines of the body as they arrive."""
        rest = b""
        async for chunk in self.chunks():
            *complete, rest = (rest + chunk).split(b"\n")
            for line in complete:
                yield line
            _check_size(len(rest))
        if rest:
            yield rest

    async def read(self) -> bytes:
        """Return the whole body."""
        body = bytearray()
        async for chunk in self.chunks():
            body += chunk
            _check_size(len(body))
        return bytes(body)

    async def _receive(self) -> int:
        async with asyncio.timeout(self._read_timeout_s):
            data = await self._reader.read(READ_BYTES)
        if not data and (self._has_length or not self.status):
            raise ConnectionResetError("the server closed the connection")
        self._complete = not data  # a body without a length ends with the connection
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            raise ConnectionError("the response is not HTTP") from None
        return len(data)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Parser callback."""
        self._has_length |= name.lower() in (b"content-length", b"transfer-encoding")

    def on_headers_complete(self) -> None:
        """Parser callback. Interim responses (1xx) are skipped."""
        if self._parser.get_status_code() >= 200:
            self.status = self._parser.get_status_code()

    def on_body(self, chunk: bytes) -> None:
        """Parser callback."""
        self._chunks.append(chunk)

    def on_message_complete(self) -> None:
        """Parser callback."""
        if self.status:
            self._complete, self.reusable = True, self._parser.should_keep_alive()


def _check_size(size_bytes: int) -> None:
    if size_bytes > BODY_BYTES_MAX:
        raise ConnectionError(f"the response is larger than {BODY_BYTES_MAX >> 20} MiB")


class HttpPool:
    """Sends requests, keeping one idle connection per address.

    Args:
        tls: The context for ``https://``; None trusts the system's CAs.
        headers: Sent with every request.
    """

    def __init__(self, tls: ssl.SSLContext | None, headers: Mapping[str, str]) -> None:
        self._tls = tls
        self._headers = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self._idle: dict[str, tuple[asyncio.StreamReader, asyncio.StreamWriter, float]] = {}
        self._busy: set[asyncio.StreamWriter] = set()

    @asynccontextmanager
    async def request(
        self, method: str, address: str, target: str, body: bytes = b"", *, read_timeout_s: float | None = None
    ) -> AsyncIterator[Response]:
        """Send a request with a JSON `body` to the URL-encoded `target` below the base URL `address`.

        Raises:
            ValueError: The address is not valid.
            NotSent: The connection failed before the request was sent.
            OSError: It failed afterwards, or no data arrived for `read_timeout_s`.
        """
        url = urlsplit(address)
        if url.scheme not in ("http", "https") or not url.hostname or "@" in url.netloc or not address.isprintable():
            raise ValueError(address)
        secure = url.scheme == "https"
        reader, writer = self._reuse(address) or await self._connect(
            url.hostname, url.port or (443 if secure else 80), secure=secure
        )
        head = f"{method} {url.path}{target} HTTP/1.1\r\nHost: {url.netloc}\r\n{self._headers}"
        head += "Content-Type: application/json\r\n" if body else ""
        head += f"Content-Length: {len(body)}\r\n" if body or method != "GET" else ""
        response = Response(reader, read_timeout_s)
        self._busy.add(writer)
        try:
            writer.write(f"{head}\r\n".encode() + body)
            await response.read_head()
            yield response
        finally:
            if response.reusable and writer in self._busy and address not in self._idle:
                self._idle[address] = (reader, writer, time.monotonic())
            else:
                writer.transport.abort()
            self._busy.discard(writer)

    async def close(self) -> None:
        """Close all connections. Requests in flight fail."""
        for writer in (*self._busy, *(writer for _, writer, _ in self._idle.values())):
            writer.transport.abort()
        self._busy.clear()
        self._idle.clear()
        await asyncio.sleep(0)  # transports close their sockets in the next iteration of the loop

    def _reuse(self, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        if address not in self._idle:
            return None
        reader, writer, since = self._idle.pop(address)
        if reader.at_eof() or writer.is_closing() or time.monotonic() - since > IDLE_S_MAX:
            writer.transport.abort()
            return None
        return reader, writer

    async def _connect(
        self, host: str, port: int, *, secure: bool
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host.encode("idna")  # reject an invalid name before loading the system's CAs, which is slow
        if secure and self._tls is None:
            self._tls = ssl.create_default_context()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await asyncio.open_connection(host, port, ssl=self._tls if secure else None, limit=READ_BYTES)
        except OSError as error:
            raise NotSent from error
