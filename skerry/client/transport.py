"""`Transport` sends the requests of all resources, and decodes the responses.

It queues requests, follows pages and numbers writes. `failover` retries a request across the replicas, and `exchange`
makes each attempt.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any, TypeVar

from cluster.errors import SkerryError
from cluster.runtime.clock import SystemClock
from skerry.client.connection import Connection
from skerry.client.decoding import convert, decode
from skerry.client.exchange import (
    BODY_BYTES_MAX,
    CHECK_HINT,
    NETWORK_ERRORS,
    Exchange,
    check_is_object,
    describe_failure,
)
from skerry.client.failover import PREFER_QUORUM, Failover, Replicas, Request
from skerry.client.retry import WriteSession
from skerry.errors import ApiError, ClientMisused, Unreachable

T = TypeVar("T")
JsonObject = dict[str, Any]
_ANY_OBJECT: Any = JsonObject

QUORUM_SEARCH_S = 1.0
PAGE_ITEMS_MAX = 1000
"""The highest `limit` that the API accepts."""
CONCURRENT_CALLS_MAX = 128
"""The limit on concurrent requests per client, each of which needs a connection; more are queued."""


class Transport:
    """Sends the requests of one `Client`, which describes the arguments.

    Methods decode the response as the type `returns`, usually a struct. Unknown fields are ignored.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        token: str,
        connection: Connection,
        timeout_s: float,
        on_retry: Callable[[ApiError], None] | None,
    ) -> None:
        if not addresses:
            raise Unreachable("no address was given", hint="pass at least one replica's API address")
        self._connection = connection
        self._replicas = Replicas([connection.url(address) for address in addresses])
        self._token = token.strip()  # a token read from a file ends with a newline
        if not self._token.isprintable():
            raise ClientMisused("the token contains control characters", hint="pass the token as a single line")
        self._timeout_s = timeout_s
        self._on_retry = on_retry
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the client and the attributes below belong to; None while it is closed."""
        self._exchange: Exchange
        self._slots: asyncio.Semaphore
        self._write_session: WriteSession

    @property
    def addresses(self) -> tuple[str, ...]:
        """The base URLs of the replicas, in the order in which to try them."""
        return tuple(self._replicas.addresses)

    def open(self) -> None:
        """Bind the transport to the running event loop."""
        if self._loop is not None and not self._loop.is_closed():
            raise ClientMisused("this client is already open", hint="open it once, and share it")
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._write_session = WriteSession(
            self.call, client=client_name(), retry_window_s=2 * self._timeout_s, now_ns=SystemClock().now_ns
        )
        self._exchange = Exchange(self._connection, self._token)

    async def close(self) -> None:
        """Close all connections. Requests in flight fail."""
        if self._loop is None:
            return
        await self._write_session.close()
        self._loop = None
        await self._exchange.close()

    async def call(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        returns: type[T] = _ANY_OBJECT,
        query: Mapping[str, str] | None = None,
        extra_s: float = 0.0,
        timeout_s: float | None = None,
        strict: bool = False,
    ) -> T:
        """Send a request, trying the replicas in turn until one gives a final response or the timeout expires.

        `extra_s` extends the timeout for long polls. Long polls and requests with their own `timeout_s`, such as lock
        renewals, bypass the concurrency limit. `strict` is as for `decoding.decode`.

        Raises:
            UnexpectedResponse: The request succeeded, but the response does not have the type `returns`.
        """
        self._check_open()
        request = Request(method, path, query or {}, body, extra_s)
        async with nullcontext() if extra_s or timeout_s else self._slots:
            failover = Failover(request, self._replicas, self._exchange, timeout_s or self._timeout_s, self._on_retry)
            raw = await failover.run()
        return decode(raw, returns, method, path, strict=strict)

    async def write(
        self,
        path: str,
        body: Mapping[str, Any],
        *,
        returns: type[T] = _ANY_OBJECT,
        query: Mapping[str, str] | None = None,
    ) -> T:
        """Send a write that has no request ID, using a session and serial number to make retries safe."""
        self._check_open()
        async with self._slots:  # queue first, because the session could expire during the wait
            key = await self._write_session.next_key()
            query = {**(query or {}), **key}
            try:
                return await self.call("POST", path, body, returns=returns, query=query, timeout_s=self._timeout_s)
            except ApiError as error:
                if error.code == "session-expired":
                    self._write_session.discard(key)
                raise

    async def get_pages(
        self,
        path: str,
        field: str,
        filters: Mapping[str, str] | None = None,
        limit: int | None = None,
        *,
        returns: type[T] = _ANY_OBJECT,
    ) -> T:
        """Return the first page, with the items of the following pages added to its `field`, up to `limit` in all."""
        if limit is not None and limit < 1:
            raise ClientMisused(f"limit is {limit}, but must be at least 1", hint="leave it out to get all items")
        query = {key: value for key, value in (filters or {}).items() if value}
        result: dict[str, Any] = {}
        items: list[Any] = []
        while True:
            if limit is not None and limit - len(items) < PAGE_ITEMS_MAX:
                query["limit"] = str(limit - len(items))
            page = await self.call("GET", path, query=query, returns=JsonObject)
            if not result and "next_token" not in page:
                return convert(page, returns, "GET", path)
            token, result = page.pop("next_token", ""), result or page
            items += page[field]
            if not token or len(items) == limit:
                result |= {field: items} | ({"next_token": token} if token else {})
                return convert(result, returns, "GET", path)
            query["next_token"] = token

    async def find_quorum(self, path: str, query: Mapping[str, str], *, returns: type[T], strict: bool) -> T | None:
        """Briefly send a read to all other replicas, and move to one that has a quorum. Returns None if none has."""
        self._check_open()
        target = Request("GET", path, {**PREFER_QUORUM, **query}).target()

        async def ask(address: str) -> bytes | None:
            with suppress(SkerryError, TimeoutError):
                async with asyncio.timeout(QUORUM_SEARCH_S):
                    return await self._exchange.send("GET", address, target)
            return None

        others = self.addresses[1:]
        for address, raw in zip(others, await asyncio.gather(*map(ask, others)), strict=True):
            if raw is not None:
                self._replicas.move_to_front(address)
                return decode(raw, returns, "GET", path, strict=strict)
        return None

    async def download(self, path: str, what: str, read_timeout_s: float) -> AsyncGenerator[bytes, None]:
        """Yield a large response in chunks, from the first replica that provides it. Errors call it `what`."""
        self._check_open()
        last: SkerryError | None = None
        api_error: ApiError | None = None  # more informative than a connection error
        for address in self.addresses:
            received = False
            try:
                async with self._exchange.open("GET", address, path, read_timeout_s=read_timeout_s) as content:
                    async for chunk in content.iter_any():
                        received = True
                        yield chunk
                    return
            except ApiError as error:
                if not error.retryable:
                    raise
                api_error = error
            except NETWORK_ERRORS as error:
                if received:
                    raise Unreachable(
                        f"the {what} of {address} was interrupted: {describe_failure(error)}", hint="retry"
                    ) from None
                last = Unreachable(f"no {what} from {address}: {describe_failure(error)}", hint=CHECK_HINT)
        raise api_error or last or Unreachable("no replica was contacted", hint=CHECK_HINT)

    async def events_of(
        self, address: str, target: str, read_timeout_s: float, *, returns: type[T] = _ANY_OBJECT
    ) -> AsyncGenerator[T, None]:
        """Yield events from one replica until its stream ends or fails."""
        self._check_open()
        try:
            async with self._exchange.open("GET", address, target, read_timeout_s=read_timeout_s) as content:
                while line := await content.readline(max_line_length=BODY_BYTES_MAX):
                    check_is_object(line, address)
                    yield decode(line, returns, "GET", target)
        except NETWORK_ERRORS as error:
            reason = f"the event stream of {address} failed: {describe_failure(error)}"
            raise Unreachable(reason, hint="retry with since=") from None

    def _check_open(self) -> None:
        """Raise ClientMisused unless the client is open in the running event loop."""
        if self._loop is None:
            raise ClientMisused("this client is not open", hint="use it inside `async with Client(…) as client:`")
        if self._loop is not asyncio.get_running_loop():
            raise ClientMisused(
                "this client is open in another event loop", hint="open one in each loop, thread and forked process"
            )


def client_name() -> str:
    """Return ``hostname:pid``, to identify this process to operators."""
    return f"{socket.gethostname()[:100]}:{os.getpid()}"


def new_request_id() -> str:
    """Generate a request ID."""
    return f"req-{secrets.token_hex(8)}"
