"""The only code that uses private attributes of aiohttp's server, which has no public hooks for what it does.

``tests/unit/cluster/net/test_aiohttp_internals.py`` fails if one of them changes. Run it before raising aiohttp's upper
bound in ``pyproject.toml``.
"""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
from aiohttp import web


class _RequestHandler(web.RequestHandler):
    """A server connection whose request may finish just as `shutdown` stops waiting for it.

    `shutdown` awaits the future ``_handler_waiter``. A timeout or a cancellation cancels that future at once, but
    aiohttp drops it only in the next iteration of the loop. A request that finished in between would set its result,
    which raises InvalidStateError. No choice of timeouts rules that out, because a stall makes them expire together.
    """

    _shutdown_waiter: asyncio.Future[None] | None

    @property
    def _handler_waiter(self) -> asyncio.Future[None] | None:
        waiter = self._shutdown_waiter
        return None if waiter is None or waiter.done() else waiter

    @_handler_waiter.setter
    def _handler_waiter(self, waiter: asyncio.Future[None] | None) -> None:
        self._shutdown_waiter = waiter


class _ApplicationServer(web.Server):
    def __call__(self) -> web.RequestHandler:
        return _RequestHandler(self, loop=self._loop, **self._kwargs)


class AppRunner(web.AppRunner):
    """Use this instead of aiohttp's runner, whose shutdown has the race that `_RequestHandler` describes."""

    async def _make_server(self) -> web.Server:
        server = await super()._make_server()
        return _ApplicationServer(
            server.request_handler,
            request_factory=server.request_factory,
            handler_cancellation=server.handler_cancellation,
            **server._kwargs,
        )


class CountingServer(web.Server):
    """A server that counts its connections in O(1). The public `connections` makes a copy of them all."""

    @property
    def count(self) -> int:
        """The number of connections, including closed ones whose handler still runs."""
        return len(self._connections)


class CheckedRequestHandler(_RequestHandler):
    """A server connection that limits the size of a request's head, and reports a malformed body to its reader.

    It reads these attributes of its base class:

    - ``_request_count``: how many request heads or parse errors have arrived.
    - ``_messages``: the queue of (head or parse error, body) that no handler has taken yet.
    - ``_current_request``: the request whose handler is running.
    - ``_upgraded``: whether the connection has changed to another protocol, such as WebSocket.
    """

    def __init__(self, server: web.Server, *, head_bytes_max: int, **options: Any) -> None:
        super().__init__(server, **options)
        self._head_bytes_max = head_bytes_max
        self._head_bytes = 0
        """The bytes received of the next request's head, without the read that ended the previous request."""
        self._last_body: aiohttp.StreamReader = aiohttp.EMPTY_PAYLOAD

    @property
    def is_head_too_large(self) -> bool:
        """Whether the head that is being received has exceeded `head_bytes_max`."""
        return self._head_bytes > self._head_bytes_max

    def connection_lost(self, exc: BaseException | None) -> None:
        """Release the last body, which refers back to this connection."""
        super().connection_lost(exc)
        self._last_body = aiohttp.EMPTY_PAYLOAD

    def data_received(self, data: bytes) -> None:
        """Parse received bytes, with two checks that aiohttp lacks."""
        requests_before = self._request_count
        awaits_head = self._last_body.is_eof() and not self._upgraded
        super().data_received(data)
        if self._request_count != requests_before:
            self._head_bytes, self._last_body = 0, self._messages[-1][1]
        elif awaits_head and not self._messages:
            # aiohttp limits each header and their number, so it would buffer the product of the two.
            self._head_bytes += len(data)
            if self.is_head_too_large:
                super().data_received(b"\0")  # valid nowhere in a head, so the parser fails
        # For a body that turns out to be malformed, aiohttp only queues the error, and leaves the reader waiting.
        request = self._current_request
        if request is not None and self._messages and not request.content.is_eof():  # only an error can follow it
            request.content.set_exception(ConnectionError("the request body is malformed"))
