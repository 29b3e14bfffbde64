from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from chaos.sim.channels import HEAD_BYTES, UPGRADED, WireRequest, StreamHead, DirectChannel
from chaos.sim.messages import MessageEndpoint, listen
from chaos.sim.net import Listener, SimNetwork
from cluster.network import NORMAL, Response, Application, ListenLimits, UpgradeHandler
from cluster.sockets import join_address
from cluster.stream_requests import BufferedRequest

SHUTDOWN_S: Final = 1.0
NOT_FOUND: Final = Response(404)
FAILED: Final = Response(500)


class DirectUpgradeRequest:
    """A WebSocket upgrade request on the direct transport."""

    def __init__(self, end: MessageEndpoint, wire_request: WireRequest) -> None:
        self.accepted = False
        self._end = end
        self._request = wire_request

    @property
    def remote(self) -> str | None:
        """The client's address."""
        return self._end.remote[0]

    def header(self, name: str) -> str:
        """Return a request header, or "" if it is missing."""
        return self._request.headers.get(name.lower(), "")

    async def accept(self, *, frame_bytes_max: int, close_s: float) -> DirectChannel:
        """Accept the upgrade. Raises ConnectionError if the client has disconnected."""
        self._end.send(UPGRADED, HEAD_BYTES)
        self.accepted = True
        return DirectChannel(self._end, frame_bytes_max, close_s)


class DirectResponseStream:
    """The body of a streamed response on the direct transport."""

    def __init__(self, end: MessageEndpoint) -> None:
        self._end = end

    async def write(self, data: bytes) -> None:
        """Send a chunk. Raises ConnectionError."""
        if data and self._end.send(bytes(data), len(data)):
            await self._end.drain()

    async def end(self) -> None:
        """Finish the body. Raises ConnectionError."""
        self._end.send(b"", 0)


class DirectRequest(BufferedRequest):
    """An HTTP request on the direct transport."""

    def __init__(self, end: MessageEndpoint, wire_request: WireRequest) -> None:
        super().__init__(wire_request.method, wire_request.target, wire_request.headers, wire_request.body)
        self.begun = False
        self._end = end

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> DirectResponseStream:
        """Start a streamed response with status 200."""
        self._end.send(StreamHead(media, headers), HEAD_BYTES)
        self.begun = True
        return DirectResponseStream(self._end)

    def abort(self) -> None:
        """End the connection."""
        self._end.abort()


class DirectServer:
    """A server on the direct transport."""

    def __init__(
        self,
        network: SimNetwork,
        host: str,
        sockets: Mapping[str, UpgradeHandler],
        api: Application | None,
        limits: ListenLimits,
    ) -> None:
        self.address = ""
        self._network = network
        self._host = host
        self._sockets = sockets
        self._api = api
        self._limits = limits
        self._listener: Listener | None = None
        self._serving: dict[asyncio.Task[None], MessageEndpoint] = {}

    def open(self, port: int) -> None:
        """Bind; raises OSError."""
        self._listener = listen(self._network, port, self._on_connection)
        self.address = join_address(self._host, self._listener.port)

    async def close(self) -> None:
        """Stop listening and abort all connections."""
        if self._listener is not None:
            self._listener.close()
        for end in self._serving.values():
            end.abort()
        tasks = list(self._serving)
        if tasks:
            await asyncio.wait(tasks, timeout=SHUTDOWN_S)
        for task in tasks:
            task.cancel()

    def _on_connection(self, end: MessageEndpoint) -> None:
        """Start serving a new connection."""
        if len(self._serving) >= self._limits.connections_max:
            end.abort()
            return
        task = asyncio.get_running_loop().create_task(self._serve(end))
        self._serving[task] = end
        task.add_done_callback(self._serving.pop)

    async def _serve(self, end: MessageEndpoint) -> None:
        try:
            async with asyncio.timeout(self._limits.header_timeout_s):
                wire_request: WireRequest = await end.receive()
        except (TimeoutError, EOFError, ConnectionError):
            end.abort()
            return
        try:
            answer = await (
                self._handle_upgrade(end, wire_request)
                if wire_request.upgrade
                else self._handle_request(end, wire_request)
            )
        except ConnectionError:
            end.abort()
            return
        except Exception as error:
            message = f"the handler for {wire_request.target} failed"
            asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})
            answer = FAILED
        if answer is None:
            end.close((NORMAL, ""))
        elif not end.closed:
            end.send(answer, HEAD_BYTES + len(answer.body))
            end.close()

    async def _handle_upgrade(self, end: MessageEndpoint, wire_request: WireRequest) -> Response | None:
        """Run the WebSocket handler. Return its rejection, or None if it accepted the upgrade and has finished."""
        handler = self._sockets.get(wire_request.target)
        if handler is None:
            return NOT_FOUND
        upgrade = DirectUpgradeRequest(end, wire_request)
        answer = await handler(upgrade)
        return None if upgrade.accepted else answer or FAILED

    async def _handle_request(self, end: MessageEndpoint, wire_request: WireRequest) -> Response | None:
        """Run the API handler. Return its response, or None if the response was streamed."""
        if self._api is None:
            return NOT_FOUND
        request = DirectRequest(end, wire_request)
        answer = await self._api.respond(request)
        return None if request.begun else answer or FAILED
