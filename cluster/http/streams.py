"""The server side of client streams, which multiplex many API requests over one WebSocket.

Responses that become ready in the same event loop iteration share a frame. A client is disconnected if it exceeds its
credits, sends a malformed frame or stops reading.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext
from typing import Any
from urllib.parse import parse_qsl

import structlog
from msgspec import Struct

from cluster.auth import Access, Authorizer, Reach, Scope
from cluster.errors import BadRequest, TooManyRequests
from cluster.http.problems import STATUSES, problem_of, problem_response
from cluster.http.stream_protocol import (
    FRAME_BYTES,
    PROTOCOL_VERSION,
    STREAM_PATH,
    StreamRequest,
    Welcome,
    decode_requests,
    encode_responses,
    encode_welcome,
)
from cluster.http.tenants import Tenants
from cluster.net.interfaces import (
    Application,
    BodyWriter,
    Channel,
    NotAnUpgrade,
    Request,
    Response,
    UpgradeHandler,
    UpgradeRequest,
)
from cluster.runtime.clock import Wakeup
from skerry.base.errors import ProtocolViolation, SkerryError

CLOSE_S = 0.2
BURST_S = 0.1
"""How far a client may burst ahead of its rate limit."""
STREAM_ACCESS = Access(Scope.READ, Reach.ANY)
"""Opening a stream needs any valid token. Each request on it is authorised like a plain HTTP request."""
_TARGET_BYTES = 16 << 10


class StreamLimits(Struct, frozen=True):
    """Limits on the streams of one port."""

    streams_max: int = 256
    calls_max: int = 256
    """Requests in flight per stream: its flow-control credits."""
    calls_per_s_max: int = 20_000
    """Rate limit per stream, enforced by reading more slowly."""
    body_bytes_max: int = 1 << 20
    idle_s: float = 75.0
    """A stream is closed after this long without activity."""
    write_s: float = 10.0
    """A client is disconnected if a write blocks for this long."""


class Stream:
    """One client's stream.

    Attributes:
        authorization: The client's Authorization header, which each route checks.
        remote: The client's address.
    """

    def __init__(
        self,
        channel: Channel,
        upgrade: UpgradeRequest,
        limits: StreamLimits,
        serve: Serve,
        leader: Callable[[], str | None],
    ) -> None:
        self.authorization = upgrade.header("Authorization")
        self.remote = upgrade.remote
        self._channel = channel
        self._limits = limits
        self._serve = serve
        self._leader = leader
        self._announced_leader = leader() or ""
        self._wakeup = Wakeup()
        self._responses: list[tuple[int, int, bytes]] = []
        self._responses_bytes = 0
        self._in_flight = 0
        self._tasks: dict[asyncio.Task[None], None] = {}

    def respond(self, call_id: int, status: int, body: bytes) -> None:
        """Queue the response to a request. It is discarded if the client has disconnected."""
        self._responses.append((call_id, status, body))
        self._responses_bytes += len(body)
        if len(self._responses) == 1:
            self._wakeup.set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task that is cancelled when the client disconnects."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def leader_changed(self) -> None:
        """Notify the client of the new leader."""
        self._wakeup.set()

    def cut(self) -> None:
        """Abort the connection."""
        self._channel.cut()

    async def run(self) -> None:
        """Serve until the client disconnects; raises ProtocolViolation or ConnectionError."""
        sender = asyncio.get_running_loop().create_task(self._send())
        try:
            await self._receive()
        finally:
            sender.cancel()
            for task in list(self._tasks):
                task.cancel()

    async def _receive(self) -> None:
        clock, channel, serve = asyncio.get_running_loop().time, self._channel, self._serve
        call_s, paid_until = 1 / self._limits.calls_per_s_max, 0.0
        while True:
            calls = decode_requests(await channel.receive())
            self._in_flight += len(calls)
            if not calls or self._in_flight > self._limits.calls_max:
                raise ProtocolViolation(
                    f"{self._in_flight} requests in flight, but at most {self._limits.calls_max} are allowed"
                    if calls
                    else "empty request frame"
                )
            for request in calls:
                serve(self, request)
            now = clock()
            paid_until = max(paid_until, now) + len(calls) * call_s
            if paid_until > now + BURST_S:
                await asyncio.sleep(paid_until - now - BURST_S)

    async def _send(self) -> None:
        """Send queued responses. Close the stream if the client is idle or stops reading."""
        try:
            while await self._wakeup.wait(self._limits.idle_s) or self._in_flight:
                while self._responses or self._announced_leader != (self._leader() or ""):
                    self._announced_leader = self._leader() or ""
                    frame = encode_responses(self._announced_leader, self._next_batch())
                    if not self._channel.try_send(frame):
                        async with asyncio.timeout(self._limits.write_s):
                            await self._channel.send_bytes(frame)
        except (ConnectionError, TimeoutError):
            self._channel.cut()
        else:
            await self._channel.close("idle")

    def _next_batch(self) -> list[tuple[int, int, bytes]]:
        """Remove the responses for the next frame from the queue, and return their credits."""
        taken, self._responses = self._responses, []
        if self._responses_bytes > FRAME_BYTES:
            end, size = 0, 0
            while end < len(taken) and size <= FRAME_BYTES:
                size += len(taken[end][2])
                end += 1
            taken, self._responses = taken[:end], taken[end:]
            self._responses_bytes -= size
        else:
            self._responses_bytes = 0
        self._in_flight -= len(taken)
        return taken


Serve = Callable[[Stream, StreamRequest], None]
"""Accepts a request without blocking, and arranges for `Stream.respond` to be called once for it."""


class StreamServer:
    """Accepts client streams at ``/v1/stream``.

    Args:
        node: This replica's ID.
        serve: Handles each request.
        authorizer: Checks tokens.
        leader: Returns the current leader, if known.
        tenants: Limits the callers whose tokens are limited to namespaces.
    """

    def __init__(
        self,
        *,
        node: str,
        serve: Serve,
        authorizer: Authorizer,
        leader: Callable[[], str | None],
        limits: StreamLimits | None = None,
        statuses: Mapping[str, int] = STATUSES,
        tenants: Tenants | None = None,
    ) -> None:
        self._tenants = tenants
        self._node = node
        self._serve = serve
        self._authorizer = authorizer
        self._leader = leader
        self._limits = limits or StreamLimits()
        self._statuses = statuses
        self._open: dict[Stream, None] = {}
        self._log = structlog.get_logger("streams")

    def sockets(self) -> dict[str, UpgradeHandler]:
        """Return the upgrade handlers by path."""
        return {STREAM_PATH: self.handle}

    def leader_changed(self) -> None:
        """Notify all clients that the leader has changed."""
        for stream in self._open:
            stream.leader_changed()

    def close(self) -> None:
        """Abort all streams."""
        for stream in list(self._open):
            stream.cut()

    async def handle(self, upgrade: UpgradeRequest) -> Response | None:
        """Authenticate an upgrade request, then serve the stream until it closes or its token stops being valid."""
        limits, tenants, channel = self._limits, self._tenants, None
        try:
            async with self._authorizer.admit(upgrade, f"GET {STREAM_PATH}", STREAM_ACCESS) as admitted:
                if len(self._open) >= limits.streams_max:
                    raise TooManyRequests("too many open streams", hint="close some, or use another replica")
                with tenants.slot(admitted.caller, "open streams", limits.streams_max) if tenants else nullcontext():
                    channel = await upgrade.accept(
                        frame_bytes_max=limits.body_bytes_max + FRAME_BYTES + _TARGET_BYTES, close_s=CLOSE_S
                    )
                    await self._run(channel, upgrade)
        except NotAnUpgrade:
            return self._rejection(
                BadRequest("a stream begins with a WebSocket upgrade", hint="see docs/guides/client.md")
            )
        except SkerryError as error:
            return self._rejection(error) if channel is None else None
        except ConnectionError:  # the client disconnected
            return Response(400)
        return None

    async def _run(self, channel: Channel, upgrade: UpgradeRequest) -> None:
        limits = self._limits
        stream = Stream(channel, upgrade, limits, self._serve, self._leader)
        self._open[stream] = None
        try:
            leader = self._leader() or ""
            welcome = Welcome(PROTOCOL_VERSION, self._node, leader, limits.calls_max, limits.body_bytes_max)
            await channel.send_bytes(encode_welcome(welcome))
            await stream.run()
        except ConnectionError:
            pass
        except ProtocolViolation as error:
            self._log.warning("stream protocol violation by a client", why=error.message, ip=upgrade.remote)
            await channel.close(error.message)
        finally:
            del self._open[stream]
            await channel.hang_up()

    def _rejection(self, error: SkerryError) -> Response:
        return problem_response(problem_of(error, self._leader(), self._statuses))


class BufferedRequest:
    """The connection-independent part of `Request`, for a request that is fully in memory.

    The keys of `headers` must be in lower case.
    """

    def __init__(self, method: str, target: str, headers: Mapping[str, str], body: bytes) -> None:
        self.method = method
        self.remote: str | None = None
        self.is_disconnected = False
        """A stream cancels the handlers of a client that has gone instead."""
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

    def __init__(self, stream_request: StreamRequest, stream: Stream) -> None:
        headers = {"authorization": stream.authorization, "content-type": "application/json"}
        super().__init__(stream_request.method, stream_request.target, headers, stream_request.body)
        self.remote = stream.remote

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
        stream.start(handle(stream, stream_request.id, StreamRequestAdapter(stream_request, stream)))

    return serve
