"""One attempt of a request: stream it to an endpoint, and stream the response or a WebSocket back."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any, Final, cast

from aiohttp import HttpVersion11, StreamReader, web
from aiohttp.http import HttpProcessingError

from scheduler.model.networking.routes import Timeouts
from skerry.gateway.messages import UPGRADE, Incoming, Rejected, response_head
from skerry.gateway.upstream import BUFFER_BYTES, Upstream

REPLAY_BYTES_MAX: Final = 64 << 10
"""A request body up to this size is kept for retries. A response up to this size is held until it is complete."""
HOLD_S: Final = 1.0
"""How long a small response is held at most."""


class Body:
    """A request's body, which can be read again as long as it is small."""

    def __init__(self, request: web.BaseRequest, bytes_max: int) -> None:
        self._request = request
        self._bytes_max = bytes_max
        self._size = 0
        self._kept = bytearray()
        self._invited = False

    @property
    def replayable(self) -> bool:
        """Whether `chunks` can start from the beginning."""
        return self._size <= min(REPLAY_BYTES_MAX, self._bytes_max)

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the body from its beginning. Raises Rejected if it is too large or malformed."""
        request = self._request
        if not self._invited and request.version >= HttpVersion11:
            self._invited = True
            if request.headers.get("Expect", "").lower() == "100-continue" and request.transport is not None:
                request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if self._kept:
            yield bytes(self._kept)
        try:
            while chunk := await request.content.readany():
                self._size += len(chunk)
                if self._size > self._bytes_max:
                    raise Rejected("body-too-large", f"the body is larger than {self._bytes_max} bytes")
                if self.replayable:
                    self._kept += chunk
                yield chunk
        except (OSError, HttpProcessingError, web.RequestPayloadError):
            raise Rejected("bad-request", "the body is malformed or incomplete") from None


class Watchdog:
    """Calls `expire` at a deadline. Moving the deadline back, as every chunk does, sets no new timer."""

    def __init__(self, expire: Callable[[], None]) -> None:
        self._expire = expire
        self._timer: asyncio.TimerHandle | None = None
        self._deadline_s = self._timer_s = 0.0

    def set(self, timeout_ms: int) -> None:
        """Move the deadline to `timeout_ms` from now."""
        self._deadline_s = time.monotonic() + timeout_ms / 1000
        if self._timer is None or self._deadline_s < self._timer_s:
            self.stop()
            self._timer_s = self._deadline_s
            self._timer = asyncio.get_running_loop().call_later(timeout_ms / 1000, self._check)

    def stop(self) -> None:
        """Remove the deadline."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = None
        if (left_ms := int((self._deadline_s - time.monotonic()) * 1000)) > 0:
            self.set(left_ms)
        else:
            self._expire()


class Relayed(web.StreamResponse):
    """Tells aiohttp that the response has been written already. aiohttp would add and re-encode headers."""

    def __init__(self, status: int, *, keep_alive: bool) -> None:
        super().__init__(status=status)
        self._keep_alive = keep_alive

    async def prepare(self, request: web.BaseRequest) -> None:
        """Do nothing."""

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing."""


class _RawBytes:
    """Takes the place of aiohttp's WebSocket parser, so that frames pass unparsed and need no size limit."""

    def __init__(self, request: web.BaseRequest) -> None:
        self.stream = StreamReader(request.protocol, BUFFER_BYTES // 2, loop=asyncio.get_running_loop())
        request.protocol.set_parser(cast(Any, self))

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        self.stream.feed_data(data)
        return False, b""

    def feed_eof(self) -> None:
        self.stream.feed_eof()


class Exchange:
    """Sends a request over one connection, and relays the response. Always call `close`."""

    def __init__(self, request: web.BaseRequest, incoming: Incoming, upstream: Upstream, timeouts: Timeouts) -> None:
        self.upstream = upstream
        self._sent = incoming.length == 0
        self._request = request
        self._incoming = incoming
        self._timeouts = timeouts
        self._watchdog = Watchdog(self._expire)
        self._upload: asyncio.Task[None] | None = None
        self._client_error: Rejected | None = None
        self._awaits_client = self._relaying = False

    @property
    def consumed(self) -> bool:
        """Whether the endpoint has presumably read the whole request.

        Some servers ignore the body of a GET or of a request that they refuse, and then take it for the next request.
        """
        expects_body = self._incoming.method in ("POST", "PUT", "PATCH") and self.upstream.status < 300
        return self._sent and (expects_body or self._incoming.length == 0)

    async def send(self, body: Body) -> None:
        """Start sending the request, and wait for the response's head.

        Raises:
            Rejected: The client or the endpoint failed. The status is below 500 if it was the client.
        """
        upstream = self.upstream
        upstream.begin(self._incoming.method, self._incoming.head)
        self._watchdog.set(self._timeouts.response_ms)
        if not self._sent:
            self._upload = asyncio.create_task(self._send_body(body))
        try:
            await upstream.read_head()
            if not upstream.complete and upstream.length is not None and upstream.length <= REPLAY_BYTES_MAX:
                # If the endpoint dies between its headers and its body, the request can then still be retried.
                with suppress(TimeoutError):
                    async with asyncio.timeout(HOLD_S):
                        await upstream.buffer_body()
        except TimeoutError:
            message = f"the endpoint did not respond within {self._timeouts.response_ms} ms"
            raise self._client_error or Rejected("response-timeout", message) from None
        except OSError as error:
            raise self._client_error or Rejected("bad-response", str(error)) from None
        upgraded = self._incoming.websocket and upstream.fields.get(b"upgrade", b"").lower() == b"websocket"
        if upstream.status == 101 and not upgraded:
            raise Rejected("bad-response", "the endpoint switched to a protocol that was not requested")

    async def relay(self, *, keep_alive: bool) -> Relayed:
        """Send the response to the client. If it breaks off, the client's connection is aborted."""
        self._relaying = True
        request, upstream = self._request, self.upstream
        chunked = upstream.length is None and not upstream.bodiless
        keep_alive = keep_alive and request.keep_alive and request.content.is_eof() and upstream.status != 101
        if request.version < HttpVersion11 and chunked:
            chunked = keep_alive = False
        try:
            if upstream.status == 101:
                await self._tunnel()
            else:
                await self._send_response(chunked=chunked, keep_alive=keep_alive)
        except OSError:
            keep_alive = False
            self._abort_client()
        return Relayed(upstream.status, keep_alive=keep_alive)

    def close(self) -> None:
        """Stop the timer and the upload."""
        self._watchdog.stop()
        if self._upload is not None:
            self._upload.cancel()

    async def _send_body(self, body: Body) -> None:
        chunked = self._incoming.length is None
        try:
            self._wait_for(client=True)
            async for chunk in body.chunks():
                self._wait_for(client=False)
                await self.upstream.write(b"%x\r\n%b\r\n" % (len(chunk), chunk) if chunked else chunk)
                self._wait_for(client=True)
            self._wait_for(client=False)
            if chunked:
                await self.upstream.write(b"0\r\n\r\n")
            self._sent = True
        except Rejected as error:
            self._client_error = error
            self.upstream.close()
        except OSError:
            return  # the task that reads the response gets the same error

    def _wait_for(self, *, client: bool) -> None:
        self._awaits_client = client
        self._watchdog.set(self._timeouts.idle_ms if client or self._relaying else self._timeouts.response_ms)

    def _head(self, own: bytes) -> bytes:
        upstream = self.upstream
        return response_head(upstream.status, upstream.reason, upstream.headers, upstream.fields, own)

    async def _send_response(self, *, chunked: bool, keep_alive: bool) -> None:
        upstream, writer = self.upstream, self._request.writer
        own = b"Transfer-Encoding: chunked\r\n" if chunked else b""
        if upstream.length is not None and upstream.status != 204:
            own = b"Content-Length: %d\r\n" % upstream.length
        if not keep_alive:
            own += b"Connection: close\r\n"
        elif self._request.version < HttpVersion11:
            own += b"Connection: keep-alive\r\n"
        head, data = self._head(own), upstream.take()
        while True:
            last = upstream.complete
            if chunked:
                data = (b"%x\r\n%b\r\n" % (len(data), data) if data else b"") + (b"0\r\n\r\n" if last else b"")
            self._watchdog.set(self._timeouts.idle_ms)
            await writer.write(head + data)
            await writer.drain()  # `write` skips this for small responses, which a client can pipeline
            if last:
                return
            head, data = b"", await upstream.read()

    async def _tunnel(self) -> None:
        """Copy bytes in both directions until one side closes its connection."""
        self._upload = asyncio.create_task(self._copy_to_endpoint(_RawBytes(self._request).stream))
        data = self._head(UPGRADE)
        while data:
            self._watchdog.set(self._timeouts.idle_ms)
            await self._request.writer.write(data)
            data = await self.upstream.read()

    async def _copy_to_endpoint(self, stream: StreamReader) -> None:
        with suppress(OSError):
            while data := await stream.readany():
                self._watchdog.set(self._timeouts.idle_ms)
                await self.upstream.write(data)

    def _expire(self) -> None:
        if self._awaits_client:
            self._client_error = Rejected("request-timeout", f"no data arrived for {self._timeouts.idle_ms} ms")
        self.upstream.fail(TimeoutError())
        if self._relaying:
            self._abort_client()

    def _abort_client(self) -> None:
        if self._request.transport is not None:
            self._request.transport.abort()
