from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence

from aiohttp import HttpVersion11, web

from cluster.network import Response

_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class SocketBodyWriter:
    """A streamed response body; implements `BodyWriter`."""

    def __init__(self, response: web.StreamResponse) -> None:
        self._response = response

    async def write(self, data: bytes) -> None:
        """Send a chunk; raises ConnectionError."""
        await self._response.write(data)

    async def end(self) -> None:
        """Finish the body; raises ConnectionError."""
        await self._response.write_eof()


class SocketRequest:
    """Adapts an aiohttp request to `Request`."""

    def __init__(self, request: web.BaseRequest, path: str) -> None:
        self.response: web.StreamResponse | None = None
        self.method = request.method
        self.path = path
        self._request = request

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        """The decoded query parameters."""
        return list(self._request.query.items()) if self._request.rel_url.raw_query_string else ()

    @property
    def length(self) -> int | None:
        """The Content-Length, if given."""
        return self._request.content_length

    def header(self, name: str) -> str:
        """Return a request header, or "" if it is absent."""
        return self._request.headers.get(name, "")

    def buffered_body(self) -> bytes | None:
        """Return the whole body if it has already arrived, otherwise None."""
        content = self._request.content
        return content.read_nowait() if content.is_eof() else None

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks as it arrives."""
        request = self._request
        if self.header("Expect").lower() == "100-continue" and request.version >= HttpVersion11:
            if request.transport is None or request.transport.is_closing():
                raise ConnectionResetError("the client disconnected")
            request.transport.write(_CONTINUE)
        async for chunk in request.content.iter_any():
            yield chunk

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> SocketBodyWriter:
        """Start a streamed 200 response."""
        response = web.StreamResponse(headers={"Content-Type": media, **headers})
        response.content_length = length
        await response.prepare(self._request)
        self.response = response
        return SocketBodyWriter(self.response)

    def abort(self) -> None:
        """Abort the connection."""
        if self._request.transport is not None:
            self._request.transport.abort()


def web_response(response: Response) -> web.Response:
    """Convert a complete response to aiohttp's type."""
    media = {"Content-Type": response.media} if response.body else {}
    return web.Response(status=response.status, body=response.body, headers={**media, **response.headers})
