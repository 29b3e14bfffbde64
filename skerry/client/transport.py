"""`Transport` sends requests to a cluster, with retries and failover between replicas.

A single request or a long poll uses plain HTTP. Concurrent requests share one WebSocket (`skerry.client.stream`), to
the leader if its address is known. Retries reuse the request ID, so a write takes effect at most once.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlencode

import msgspec

from cluster.identity.tls import describe_tls_error, is_validity_error
from cluster.runtime.clock import SystemClock
from skerry.base.errors import OutcomeUnknown, SkerryError
from skerry.client.connection import Connection
from skerry.client.http import CONNECT_TIMEOUT_S, HttpPool, NotSent
from skerry.client.retry import WriteSession
from skerry.errors import ApiError, ClientMisused, UnexpectedResponse, Unreachable

if TYPE_CHECKING:
    import aiohttp

    from cluster.net.tcp import SocketClient
    from skerry.client.stream import Stream, StreamPool

T = TypeVar("T")
JsonObject = dict[str, Any]
_ANY_OBJECT: Any = JsonObject

QUORUM_SEARCH_S = 1.0
CHECK_HINT = "is the cluster running, and is the address right?"
TLS_HINT = "pass the cluster's ca.pem as --ca-file (SKERRY_CA_FILE), and use a host name that is in security.hosts"

RETRY_PAUSE_S = 0.1
ATTEMPT_S_MIN = 0.5
"""The minimum timeout of one attempt. A request's timeout is divided among the replicas."""
PROVISIONAL_AFTER_S = 2.0
"""How long the other replicas are tried, in all, once one has offered a provisional answer."""
PREFER_QUORUM = {"prefer_quorum": "true"}
"""The query of a request that a replica without a quorum may answer provisionally."""
PAGE_ITEMS_MAX = 1000
"""The highest `limit` that the API accepts."""
CONCURRENT_CALLS_MAX = 128
"""The limit on concurrent requests per client; more are queued.

It is half of a stream's credits, which leaves some for lock renewals and for retries that overlap their first attempt.
"""
UNREACHABLE_ROUNDS_MAX = 20
"""Give up after this many consecutive rounds in which no address was reachable."""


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
        self._addresses = [self._connection.url(address) for address in addresses]
        self._token = token.strip()  # a token read from a file ends with a newline
        if not self._token.isprintable():
            raise ClientMisused("the token contains control characters", hint="pass the token as a single line")
        self._timeout_s = timeout_s
        self._on_retry = on_retry
        self._nodes: dict[str, str] = {}
        self._provisional = ""
        """The replica that last answered provisionally. Only it knows that work, so job requests go there first."""
        self._calls = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the client and the attributes below belong to; None while it is closed."""
        self._http: HttpPool
        self._session: aiohttp.ClientSession | None = None
        self._streams: StreamPool | None = None
        self._slots: asyncio.Semaphore
        self._write_session: WriteSession

    @property
    def addresses(self) -> tuple[str, ...]:
        """The base URLs of the replicas, in the order in which to try them."""
        return tuple(self._addresses)

    def open(self) -> None:
        """Bind the transport to the running event loop."""
        if self._loop is not None and not self._loop.is_closed():
            raise ClientMisused("this client is already open", hint="open it once, and share it")
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._write_session = WriteSession(
            self.call, client=client_name(), retry_window_s=2 * self._timeout_s, now_ns=SystemClock().now_ns
        )
        self._http = HttpPool(self._connection.tls, {"Authorization": f"Bearer {self._token}"})

    async def close(self) -> None:
        """Close all connections. Requests in flight fail."""
        if self._loop is None:
            return
        await self._write_session.close()
        self._loop = None
        streams, session, self._streams, self._session = self._streams, self._session, None, None
        for opened in (streams, session, self._http):
            if opened is not None:
                await opened.close()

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
    ) -> T:
        """Send a request, trying the replicas in turn until one gives a final response or the timeout expires.

        `extra_s` extends the timeout for long polls. Long polls and requests with their own `timeout_s`, such as lock
        renewals, bypass the concurrency limit.

        Raises:
            UnexpectedResponse: The request succeeded, but the response does not have the type `returns`.
        """
        self._check_open()
        self._calls += 1
        try:
            async with nullcontext() if extra_s or timeout_s else self._slots:
                raw = await self._retry(method, path, body, query or {}, timeout_s or self._timeout_s, extra_s)
        finally:
            self._calls -= 1
        return _decode(raw, returns, method, path)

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
                return _convert(page, returns, path)
            token, result = page.pop("next_token", ""), result or page
            items += page[field]
            if not token or len(items) == limit:
                result |= {field: items} | ({"next_token": token} if token else {})
                return _convert(result, returns, path)
            query["next_token"] = token

    async def find_quorum(self, path: str, query: Mapping[str, str], *, returns: type[T]) -> T | None:
        """Briefly send a read to all other replicas, and move to one that has a quorum. Returns None if none has."""

        async def ask(address: str) -> bytes | None:
            with suppress(SkerryError, TimeoutError):
                async with asyncio.timeout(QUORUM_SEARCH_S):
                    return await self._attempt("GET", address, path, None, {**PREFER_QUORUM, **query}, long_poll=True)
            return None

        others = self._addresses[1:]
        for address, raw in zip(others, await asyncio.gather(*map(ask, others)), strict=True):
            if raw is not None:
                self._addresses.sort(key=address.__ne__)
                return _decode(raw, returns, "GET", path)
        return None

    async def download(self, path: str, what: str, read_timeout_s: float) -> AsyncGenerator[bytes, None]:
        """Yield a large response in chunks, from the first replica that provides it. Errors call it `what`."""
        self._check_open()
        last: SkerryError | None = None
        api_error: ApiError | None = None  # more informative than a connection error
        for address in tuple(self._addresses):
            received = False
            try:
                async with self._http.request("GET", address, path, read_timeout_s=read_timeout_s) as response:
                    if response.status >= 400:
                        raise _to_api_error(response.status, await response.read(), address)
                    async for chunk in response.chunks():
                        received = True
                        yield chunk
                    return
            except ApiError as error:
                if not error.retryable:
                    raise
                api_error = error
            except (OSError, ValueError) as error:
                if received:
                    raise Unreachable(
                        f"the {what} of {address} was interrupted: {_cause(error)}", hint="retry"
                    ) from None
                last = Unreachable(f"no {what} from {address}: {_cause(error)}", hint=CHECK_HINT)
        raise api_error or last or Unreachable("no replica was contacted", hint=CHECK_HINT)

    async def events_of(
        self, address: str, target: str, read_timeout_s: float, *, returns: type[T] = _ANY_OBJECT
    ) -> AsyncGenerator[T, None]:
        """Yield events from one replica until its stream ends or fails."""
        self._check_open()
        try:
            async with self._http.request("GET", address, target, read_timeout_s=read_timeout_s) as response:
                if response.status >= 400:
                    raise _to_api_error(response.status, await response.read(), address + target)
                async for line in response.lines():
                    _check_is_object(line, address)
                    yield _decode(line, returns, "GET", target)
        except (OSError, ValueError) as error:
            reason = f"the event stream of {address} failed: {_cause(error)}"
            raise Unreachable(reason, hint="retry with since=") from None

    def _check_open(self) -> None:
        """Raise ClientMisused unless the client is open in the running event loop."""
        if self._loop is None:
            raise ClientMisused("this client is not open", hint="use it inside `async with Client(…) as client:`")
        if self._loop is not asyncio.get_running_loop():
            raise ClientMisused(
                "this client is open in another event loop", hint="open one in each loop, thread and forked process"
            )

    async def _retry(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None,
        query: Mapping[str, str],
        timeout_s: float,
        extra_s: float,
    ) -> bytes:
        budget_s = timeout_s + extra_s
        attempt_s = max(ATTEMPT_S_MIN, timeout_s / len(self._addresses)) + extra_s
        search_s = max(ATTEMPT_S_MIN, PROVISIONAL_AFTER_S / max(1, len(self._addresses) - 1)) + extra_s
        last: SkerryError | None = None
        api_error: ApiError | None = None  # more informative than a connection error
        in_doubt = False  # a write may have reached a replica, and has no final response
        unreachable_rounds = 0
        clock = asyncio.get_running_loop().time
        deadline = clock() + budget_s
        try:
            async with asyncio.timeout(budget_s):
                while unreachable_rounds < UNREACHABLE_ROUNDS_MAX and self._loop is not None:
                    unreachable_rounds += 1
                    order, fallback = self._order(query), ""
                    while order:
                        address = order.pop(0)
                        limit_s = min(attempt_s, search_s) if fallback not in ("", address) else attempt_s
                        before, in_doubt, began = in_doubt, method != "GET", clock()
                        try:
                            async with asyncio.timeout(limit_s):
                                sent = self._query_for(address, query, fallback)
                                response = await self._attempt(method, address, path, body, sent, long_poll=extra_s > 0)
                            if PREFER_QUORUM.items() <= query.items():
                                self._follow(address, provisional=_is_provisional(response))
                            return response
                        except TimeoutError:
                            last = Unreachable(f"no response from {address} within {limit_s:g} s", hint=CHECK_HINT)
                        except (ApiError, Unreachable, OutcomeUnknown) as error:
                            # During an upgrade, another version may normalize the same job differently and report a
                            # reused ID. Keep trying: a replica of the original version knows the outcome.
                            if not (error.retryable or (before and error.code == "request-id-reused")):
                                if isinstance(error, ApiError):
                                    error.repeated = before
                                raise
                            last, in_doubt = error, before or (error.outcome == "unknown" and method != "GET")
                        if not isinstance(last, ApiError):
                            self._follow(address, provisional=False)
                        elif last.details.get("provisional") and not fallback:
                            fallback = address
                            order.append(address)  # its provisional answer is accepted if all others fail
                        else:
                            unreachable_rounds, api_error = 0, last
                            now = clock()
                            if not (in_doubt or extra_s or fallback) and now + RETRY_PAUSE_S + (now - began) > deadline:
                                raise last  # another attempt would time out and make a known outcome unknown
                            if self._on_retry and not last.details.get("provisional"):
                                self._on_retry(last)
                        self._nodes.setdefault(address, "")
                        self._addresses.remove(address)
                        self._addresses.append(address)
                    await asyncio.sleep(RETRY_PAUSE_S)
        except TimeoutError:
            pass
        last = api_error or last
        if in_doubt:
            request_id, reason = (body or {}).get("request_id"), last.message if last else "timed out"
            raise OutcomeUnknown(
                f"the outcome is unknown; the request may have taken effect, or still may: {reason}",
                hint=f"retry with --request-id {request_id}" if request_id else "check the state before retrying",
                request_id=request_id,
            )
        raise last or Unreachable(
            f"no response within {budget_s:g} s from {', '.join(self._addresses)}", hint=CHECK_HINT
        )

    def _order(self, query: Mapping[str, str]) -> list[str]:
        """Return the addresses in the order in which a request tries them."""
        first = self._provisional if PREFER_QUORUM.items() <= query.items() else ""
        return sorted(self._addresses, key=lambda address: address != first)

    def _query_for(self, address: str, query: Mapping[str, str], fallback: str) -> Mapping[str, str]:
        """Remove `PREFER_QUORUM` from a query if a provisional answer from `address` is acceptable."""
        if len(self._addresses) > 1 and address not in (self._provisional, fallback):
            return query
        return {key: value for key, value in query.items() if key not in PREFER_QUORUM}

    def _follow(self, address: str, *, provisional: bool) -> None:
        """Stay with a replica that answers provisionally, until it has merged or cannot be reached."""
        if provisional or address == self._provisional:
            self._provisional = address if provisional else ""

    async def _attempt(
        self,
        method: str,
        address: str,
        path: str,
        body: Mapping[str, Any] | None,
        query: Mapping[str, str],
        *,
        long_poll: bool,
    ) -> bytes:
        if self._loop is None:
            raise Unreachable(
                "the client was closed before the response arrived", hint="close it when its calls are done"
            )
        data = b"" if body is None else msgspec.json.encode(body)
        stream = None if long_poll else await self._stream_to(address)  # a long poll would hold a credit
        target = f"{path}?{urlencode(query)}" if query else path
        if stream is None:
            status, raw = await self._request(method, address, target, data)
        else:
            response = await stream.call(method, target, data)
            status, raw = response.status, response.body
            self._prefer_leader(address, stream)
        if status >= 400:
            raise _to_api_error(status, raw, address + path)
        _check_is_object(raw, address)
        return raw

    async def _stream_to(self, address: str) -> Stream | None:
        """Return a stream to `address` if requests are concurrent, or None to use plain HTTP."""
        if self._calls < 2 or "/" in address.partition("://")[2]:
            return None
        if self._streams is None:
            from skerry.client.stream import StreamPool

            self._streams = StreamPool(self._sockets(), self._token)
        return await self._streams.get(address)

    def _prefer_leader(self, address: str, stream: Stream) -> None:
        """Move the leader's address to the front. If it is unknown, try an address that is not yet identified."""
        self._nodes[address] = stream.node
        if stream.leader in ("", stream.node):
            return
        names = [self._nodes.get(each) for each in self._addresses]
        wanted = stream.leader if stream.leader in names else None
        if wanted in names:
            self._addresses.insert(0, self._addresses.pop(names.index(wanted)))

    async def _request(self, method: str, address: str, target: str, data: bytes) -> tuple[int, bytes]:
        """Send one HTTP request and return the status and body."""
        try:
            async with self._http.request(method, address, target, data) as response:
                return response.status, await response.read()
        except ValueError:  # also raised for an invalid host name, such as a..b
            raise Unreachable(
                f"{address} is not a valid address", hint="write HOST:PORT, such as 192.0.2.1:7200"
            ) from None
        except OSError as error:
            if isinstance(error, NotSent) and describe_tls_error(error):
                hint = await self._connection.validity_hint(address) if is_validity_error(error) else TLS_HINT
                raise Unreachable(f"cannot connect to {address}: {_cause(error)}", hint=hint) from None
            reason, hint = f"no response from {address}: {_cause(error)}", CHECK_HINT
            if address.startswith("http:") and not isinstance(error, NotSent):
                hint += " If it uses TLS, leave out http:// and pass --ca-file (SKERRY_CA_FILE)"
            if method == "GET" or isinstance(error, NotSent):
                raise Unreachable(reason, hint=hint) from None
            raise OutcomeUnknown(reason, hint=hint) from None  # the request may have been sent

    def _sockets(self) -> SocketClient:
        """Return the opener of WebSockets. It is created on first use, because aiohttp is slow to import."""
        import aiohttp

        from cluster.net.tcp import SocketClient

        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
            self._session = aiohttp.ClientSession(connector=self._connection.connector(), timeout=timeout)
        return SocketClient(self._session)


def _cause(error: BaseException) -> str:
    """Describe why a connection failed."""
    if why := describe_tls_error(error):
        return why
    if isinstance(error, NotSent) and error.__cause__:
        error = error.__cause__
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio's message only repeats the address
    return "timed out" if isinstance(error, TimeoutError) else str(error) or type(error).__name__


def client_name() -> str:
    """Return ``hostname:pid``, to identify this process to operators."""
    return f"{socket.gethostname()[:100]}:{os.getpid()}"


def new_request_id() -> str:
    """Generate a request ID."""
    return f"req-{secrets.token_hex(8)}"


class _Envelope(msgspec.Struct):
    """The part of a response that the transport reads. Decoding it skips all other fields."""

    provisional: Any = False


def _is_provisional(raw: bytes) -> bool:
    return bool(msgspec.json.decode(raw, type=_Envelope).provisional)


def _check_is_object(raw: bytes, address: str) -> None:
    """Raise Unreachable unless `raw` is a JSON object, as every response of a replica is."""
    try:
        msgspec.json.decode(raw, type=_Envelope)
    except msgspec.DecodeError:
        raise Unreachable(f"the server at {address} is not a Skerry replica: {raw[:100]!r}", hint=CHECK_HINT) from None


def _decode(raw: bytes, returns: type[T], method: str, path: str) -> T:
    try:
        return msgspec.json.decode(raw, type=returns)
    except msgspec.ValidationError as error:
        raise UnexpectedResponse(method, path, str(error)) from None


def _convert(pages: JsonObject, returns: type[T], path: str) -> T:
    try:
        return msgspec.convert(pages, returns, str_keys=True)
    except msgspec.ValidationError as error:
        raise UnexpectedResponse("GET", path, str(error)) from None


def _to_api_error(status: int, raw: bytes, url: str) -> ApiError:
    try:
        problem = msgspec.json.decode(raw, type=dict[str, Any])
    except msgspec.DecodeError:
        problem = {}
    if "code" not in problem:  # from a proxy, which may have forwarded the request before failing
        problem = {"detail": f"HTTP {status} from {url}: {raw[:200]!r}", "hint": CHECK_HINT}
        problem["outcome"] = "unknown" if status >= 500 else "not-done"
    return ApiError(problem, status)
