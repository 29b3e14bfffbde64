from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from urllib.parse import parse_qsl

from cluster.errors import BadRequest
from cluster.network import Application, BodyWriter, Request
from cluster.stream_wire import StreamRequest
from cluster.streams import Serve, Stream


class BufferedRequest:
    """The connection-independent part of `Request`, for a request that is fully in memory.

    The keys of `headers` must be in lower case.
    """

    def __init__(self, method: str, target: str, headers: Mapping[str, str], body: bytes) -> None:
        self.method = method
        self.path, _, self._query = target.partition("?")
        self._headers = headers
        self._body = body

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        """The decoded query parameters."""
        return parse_qsl(self._query, keep_blank_values=True) if self._query else ()

    @property
    def length(self) -> int | None:
        """The size of the body in bytes."""
        return len(self._body)

    def header(self, name: str) -> str:
        """Return a header, or "" if it is absent."""
        return self._headers.get(name.lower(), "")

    def buffered_body(self) -> bytes | None:
        """Return the body."""
        return self._body

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body as one chunk."""
        yield self._body


class StreamRequestAdapter(BufferedRequest):
    """Adapts a `StreamRequest` to `Request`."""

    def __init__(self, stream_request: StreamRequest, authorization: str) -> None:
        headers = {"authorization": authorization, "content-type": "application/json"}
        super().__init__(stream_request.method, stream_request.target, headers, stream_request.body)

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> BodyWriter:
        """Raise BadRequest: an endless response would hold its credit forever."""
        raise BadRequest(f"{self.path[:200]} has a streamed response", hint="request it over plain HTTP")

    def abort(self) -> None:
        """Do nothing, since no response has been started."""


def stream_handler(api: Application) -> Serve:
    """Return a stream handler that passes each request to `api`."""

    async def handle(stream: Stream, call_id: int, request: Request) -> None:
        try:
            response = await api.respond(request)
        except ConnectionError:  # drop the connection, as for a plain HTTP request
            stream.cut()
            return
        assert response is not None, "`begin` raises, so the response is never streamed"
        stream.respond(call_id, response.status, response.body)

    def serve(stream: Stream, stream_request: StreamRequest) -> None:
        stream.start(handle(stream, stream_request.id, StreamRequestAdapter(stream_request, stream.authorization)))

    return serve
