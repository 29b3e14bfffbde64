"""The client side of a stream, which multiplexes many API requests over one WebSocket to a replica.

Requests made in the same event loop iteration share a frame.
"""

from __future__ import annotations

import asyncio
from collections import deque

from cluster.errors import BodyTooLarge
from cluster.http.stream_protocol import (
    FRAME_BYTES,
    REQUEST_OVERHEAD_BYTES,
    STREAM_PATH,
    StreamResponse,
    decode_responses,
    decode_welcome,
    encode_requests,
)
from cluster.net.interfaces import Channel, Client, DialRefused
from cluster.runtime.clock import Wakeup
from skerry.base.errors import OutcomeUnknown, ProtocolViolation
from skerry.client.http import CONNECT_TIMEOUT_S
from skerry.errors import Unreachable

RESPONSE_BYTES_MAX = 256 << 20
CLOSE_S = 0.2


class Stream:
    """An open stream; created by `open_stream`.

    Attributes:
        node: The ID of the replica at the other end.
        leader: The leader that the replica last reported; "" if unknown.
    """

    def __init__(self, channel: Channel, welcome: bytes) -> None:
        decoded = decode_welcome(welcome)
        self.node = decoded.node
        self.leader = decoded.leader
        self._channel = channel
        self._credits = decoded.calls_max
        self._body_bytes_max = decoded.body_bytes_max
        self._waiting: deque[tuple[asyncio.Future[StreamResponse], str, str, bytes]] = deque()
        self._sent: dict[int, asyncio.Future[StreamResponse]] = {}
        self._last_id = 0
        self._wakeup = Wakeup()
        loop = asyncio.get_running_loop()
        self._tasks = (loop.create_task(self._receive()), loop.create_task(self._send()))
        self._close_reason: str | None = None

    @property
    def ended(self) -> bool:
        """Whether the connection is closed."""
        return self._close_reason is not None

    async def call(self, method: str, target: str, body: bytes = b"") -> StreamResponse:
        """Send a request once a credit is available, and return its response, whatever the status.

        Raises:
            BodyTooLarge, Unreachable: The request was definitely not sent.
            OutcomeUnknown: The connection failed before the response arrived.
        """
        if len(body) > self._body_bytes_max:
            raise BodyTooLarge(f"the body exceeds {self._body_bytes_max} bytes", hint="send a smaller body")
        if self._close_reason is not None:
            raise Unreachable(f"the stream to {self.node} has ended: {self._close_reason}", hint="retry")
        future: asyncio.Future[StreamResponse] = asyncio.get_running_loop().create_future()
        self._waiting.append((future, method, target, body))
        self._wakeup.set()
        return await future

    async def close(self) -> None:
        """Close the stream and fail all pending requests."""
        self._end("closed")
        for task in self._tasks:
            task.cancel()
        await self._channel.close()
        await self._channel.hang_up()

    async def _receive(self) -> None:
        sent = self._sent
        try:
            while True:
                frame = decode_responses(await self._channel.receive())
                self.leader = frame.leader
                for response in frame.responses:
                    future = sent.pop(response.id, None)
                    if future is not None and not future.done():
                        future.set_result(response)
                if self._waiting:
                    self._wakeup.set()
        except (ConnectionError, ProtocolViolation) as error:
            self._end(str(error))

    async def _send(self) -> None:
        try:
            while True:
                await self._wakeup.wait()
                while frame := self._next_batch():
                    await self._channel.send_bytes(encode_requests(frame))
        except ConnectionError as error:
            self._end(str(error))

    def _next_batch(self) -> list[tuple[int, str, str, bytes]]:
        """Take as many queued requests as credits and frame size allow, skipping cancelled ones."""
        calls: list[tuple[int, str, str, bytes]] = []
        size, waiting, sent = 0, self._waiting, self._sent
        while waiting and len(sent) < self._credits and size < FRAME_BYTES:
            future, method, target, body = waiting.popleft()
            if not future.done():
                self._last_id += 1
                sent[self._last_id] = future
                calls.append((self._last_id, method, target, body))
                size += len(body) + len(target) + REQUEST_OVERHEAD_BYTES
        return calls

    def _end(self, reason: str) -> None:
        """Abort the connection and fail all queued and in-flight requests."""
        if self._close_reason is not None:
            return
        self._close_reason = reason
        self._channel.cut()
        for future, *_ in self._waiting:
            if not future.done():
                future.set_exception(Unreachable(f"not sent to {self.node}: {reason}", hint="retry"))
        for future in self._sent.values():
            if not future.done():
                future.set_exception(
                    OutcomeUnknown(
                        f"{self.node} disconnected before responding: {reason}", hint="retry with the same request id"
                    )
                )


class StreamPool:
    """A client's streams, opened on demand, one per address."""

    def __init__(self, client: Client, token: str) -> None:
        self._client = client
        self._token = token
        self._opening: dict[str, asyncio.Task[Stream | None]] = {}

    async def get(self, address: str) -> Stream | None:
        """Return the stream to a base URL, or None if the server rejects streams. Raises Unreachable."""
        opening = self._opening.get(address)
        if opening is None or (opening.done() and _is_dead(opening)):
            opening = asyncio.get_running_loop().create_task(self._open(address))
            opening.add_done_callback(_is_dead)  # retrieves the exception, in case all waiters were cancelled
            self._opening[address] = opening
        return await asyncio.shield(opening)

    async def close(self) -> None:
        """Close all streams."""
        for opening in self._opening.values():
            opening.cancel()
        for ended in await asyncio.gather(*self._opening.values(), return_exceptions=True):
            if isinstance(ended, Stream):
                await ended.close()

    async def _open(self, address: str) -> Stream | None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await open_stream(self._client, address, self._token)
        except DialRefused:
            return None
        except (ConnectionError, TimeoutError, ProtocolViolation) as error:
            raise Unreachable(f"no stream to {address}: {error or type(error).__name__}", hint="retry") from None


def _is_dead(opening: asyncio.Task[Stream | None]) -> bool:
    """Return whether opening failed or the stream has since closed."""
    if opening.cancelled() or opening.exception() is not None:
        return True
    stream = opening.result()
    return stream is not None and stream.ended


async def open_stream(client: Client, address: str, token: str) -> Stream:
    """Open a stream to the replica at ``host:port``. The caller sets the timeout.

    Raises:
        DialRefused: The server rejected the upgrade.
        ConnectionError, ProtocolViolation: No compatible replica responded.
    """
    headers = {"Authorization": f"Bearer {token}"}
    channel = await client.dial(
        address, STREAM_PATH, headers=headers, frame_bytes_max=RESPONSE_BYTES_MAX, close_s=CLOSE_S
    )
    try:
        return Stream(channel, await channel.receive())
    except BaseException:
        channel.cut()
        raise
