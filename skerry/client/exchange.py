"""Send one HTTP request to one replica, and say whether a request that failed may have been sent.

aiohttp does the work, with two of its defaults turned off. It repeats a PUT or DELETE whose connection broke, and it
follows redirects. In both cases only the last attempt's error would be reported, so a write that has taken effect could
look like one that was never sent.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from cluster.errors import OutcomeUnknown, SkerryError
from cluster.identity.tls import describe_tls_error, is_validity_error
from cluster.net.send_once import send_once
from cluster.serialization.decoding import DECODE_ERRORS
from skerry.client.connection import Connection
from skerry.errors import ApiError, Unreachable

CHECK_HINT = "is the cluster running, and is the address right?"
TLS_HINT = "pass the cluster's ca.pem as --ca-file (SKERRY_CA_FILE), and use a host name that is in security.hosts"
CONNECT_TIMEOUT_S = 2.0
IDLE_S_MAX = 15.0
"""An idle connection is reused for this long, which is well below the replicas' keep-alive timeout."""
BODY_BYTES_MAX = 256 << 20
"""The limit on a body or line that is read whole."""

NETWORK_ERRORS = (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError, ValueError)
"""What `Exchange.open` and reading its response may raise. An invalid address raises ValueError."""
_NOT_SENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
_JSON = {"Content-Type": "application/json"}


class Exchange:
    """A pool of connections to the replicas. Create it inside the event loop that uses it."""

    def __init__(self, connection: Connection, token: str) -> None:
        self._connection = connection
        tracing = aiohttp.TraceConfig()
        tracing.on_request_headers_sent.append(_report_sending)
        self._session = aiohttp.ClientSession(
            # The transport limits concurrency. A second queue here would delay lock renewals.
            connector=connection.connector(limit=0, keepalive_timeout=IDLE_S_MAX),
            headers={"Authorization": f"Bearer {token}"},
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=(send_once(describe_failure),),
            trace_configs=[tracing],
        )

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._session.closed

    async def close(self) -> None:
        """Close all connections. Requests in flight fail."""
        await self._session.close()

    async def send(
        self, method: str, address: str, target: str, body: bytes = b"", on_send: Callable[[], None] | None = None
    ) -> bytes:
        """Send a request once, and return the JSON object of its response. The caller sets the timeout.

        `on_send` is called before the first byte of the request is written. Until then, cancelling has no effect on
        the replica.

        Raises:
            ApiError: The replica responded with an error.
            Unreachable: There is no response, and the request is a read or was not sent.
            OutcomeUnknown: There is no response to a write that may have been sent.
        """
        if self.closed:
            raise Unreachable(
                "the client was closed before the response arrived", hint="close it when its calls are done"
            )
        try:
            async with self.open(method, address, target, body, on_send=on_send) as content:
                raw = await _read_all(content)
        except NETWORK_ERRORS as error:
            raise await self._failure(method, address, error) from None
        check_is_object(raw, address, method)
        return raw

    @asynccontextmanager
    async def open(
        self,
        method: str,
        address: str,
        target: str,
        body: bytes = b"",
        *,
        read_timeout_s: float | None = None,
        on_send: Callable[[], None] | None = None,
    ) -> AsyncIterator[aiohttp.StreamReader]:
        """Send a request to the URL-encoded `target` below the base URL `address`, and yield the response's body.

        Raises:
            ApiError: The replica responded with an error.
            One of `NETWORK_ERRORS`: The connection failed, or no data arrived for `read_timeout_s`.
        """
        url = URL(f"{URL(address)}{target}", encoded=True)  # normalizing would resolve a name such as ".."
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S, sock_read=read_timeout_s)
        async with self._session.request(
            method,
            url,
            data=body or None,
            headers=_JSON if body else None,
            timeout=timeout,
            allow_redirects=False,
            trace_request_ctx={"on_send": on_send},
        ) as response:
            if response.status >= 400:
                path = target.partition("?")[0]
                raise to_api_error(response.status, await _read_all(response.content), address + path)
            yield response.content

    async def _failure(self, method: str, address: str, error: Exception) -> SkerryError:
        """Translate one of `NETWORK_ERRORS`. Any error that is not known to precede the request leaves it in doubt."""
        cause = describe_failure(error)
        if isinstance(error, _NOT_SENT):
            if not describe_tls_error(error):
                return Unreachable(f"no response from {address}: {cause}", hint=CHECK_HINT)
            hint = await self._connection.validity_hint(address) if is_validity_error(error) else TLS_HINT
            return Unreachable(f"cannot connect to {address}: {cause}", hint=hint)
        if isinstance(error, ValueError | aiohttp.NonHttpUrlClientError):
            return Unreachable(f"{address} is not a valid address", hint="write HOST:PORT, such as 192.0.2.1:7200")
        hint = CHECK_HINT
        if address.startswith("http:"):
            hint += " If it uses TLS, leave out http:// and pass --ca-file (SKERRY_CA_FILE)"
        kind = Unreachable if method == "GET" else OutcomeUnknown
        return kind(f"no response from {address}: {cause}", hint=hint)


async def _report_sending(_session: object, context: SimpleNamespace, _headers: object) -> None:
    if on_send := context.trace_request_ctx["on_send"]:
        on_send()


async def _read_all(content: aiohttp.StreamReader) -> bytes:
    body = bytearray()
    async for chunk in content.iter_any():
        body += chunk
        if len(body) > BODY_BYTES_MAX:
            raise aiohttp.ClientPayloadError(f"the response is larger than {BODY_BYTES_MAX >> 20} MiB")
    return bytes(body)


def describe_failure(error: Exception) -> str:
    """Describe one of `NETWORK_ERRORS` in a few words."""
    if reason := describe_tls_error(error):
        return reason
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, aiohttp.ClientConnectorError):
        error = error.os_error
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio's message only repeats the address
    if isinstance(error, aiohttp.ServerDisconnectedError):
        return "the server closed the connection"
    if isinstance(error, aiohttp.ClientResponseError):
        return "the response is not HTTP"
    return str(error) or type(error).__name__


class _AnyObject(msgspec.Struct):
    """Decoding this checks the syntax, and skips all fields."""


def check_is_object(raw: bytes, address: str, method: str = "GET") -> None:
    """Check that `raw` is a JSON object, as every response of a replica is.

    Raises:
        Unreachable: It is not, and the request is a read.
        OutcomeUnknown: It is not, and the request is a write. A proxy may have cut a replica's response short.
    """
    try:
        msgspec.json.decode(raw, type=_AnyObject)
    except DECODE_ERRORS:
        kind = Unreachable if method == "GET" else OutcomeUnknown
        raise kind(f"the server at {address} is not a Skerry replica: {raw[:100]!r}", hint=CHECK_HINT) from None


def to_api_error(status: int, raw: bytes, url: str) -> ApiError:
    """Turn the body of an error response into an exception."""
    try:
        problem = msgspec.json.decode(raw, type=dict[str, Any])
    except DECODE_ERRORS:
        problem = {}
    if "code" not in problem:  # from a proxy, which may have forwarded the request before failing
        problem = {"detail": f"HTTP {status} from {url}: {raw[:200]!r}", "hint": CHECK_HINT}
        problem["outcome"] = "unknown" if status >= 500 else "not-done"
    return ApiError(problem, status)
