from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from urllib.parse import parse_qsl

from cluster.errors import BadRequest
from cluster.network import Application, Outflow, Request
from cluster.stream_wire import Asked
from cluster.streams import Serve, Stream


class WholeRequest:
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

    def arrived(self) -> bytes | None:
        """Return the body."""
        return self._body

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body as one chunk."""
        yield self._body


class AskedRequest(WholeRequest):
    """Adapts a `StreamRequest` to `Request`."""

    def __init__(self, asked: Asked, authorization: str) -> None:
        headers = {"authorization": authorization, "content-type": "application/json"}
        super().__init__(asked.method, asked.target, headers, asked.body)

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> Outflow:
        """Raise BadRequest: an endless response would hold its credit forever."""
        raise BadRequest(f"{self.path[:200]} has a streamed response", hint="request it over plain HTTP")

    def abort(self) -> None:
        """Do nothing, since no response has been started."""


def serving(api: Application) -> Serve:
    """Return a stream handler that passes each request to `api`."""

    async def carry_out(stream: Stream, call_id: int, request: Request) -> None:
        try:
            answer = await api.answer(request)
        except ConnectionError:  # drop the connection, as for a plain HTTP request
            stream.cut()
            return
        assert answer is not None, "`begin` raises, so the response is never streamed"
        stream.answer(call_id, answer.status, answer.body)

    def serve(stream: Stream, asked: Asked) -> None:
        stream.start(carry_out(stream, asked.id, AskedRequest(asked, stream.authorization)))

    return serve
