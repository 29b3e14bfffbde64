"""The replica's end of an agent's WebSocket: its frames, and the requests that await the agent's reply."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from cluster.errors import ProtocolViolation
from cluster.net.interfaces import Channel, ChannelClosed
from cluster.serialization.decoding import DECODE_ERRORS
from raft.errors import Overloaded
from scheduler.errors import NodeUnreachable
from scheduler.model.agent_protocol import (
    AgentReply,
    AgentRequest,
    ExecReply,
    ExecRequest,
    Frame,
    Goodbye,
    Heartbeat,
    HeartbeatConfirmed,
    LogsReply,
    LogsRequest,
    ProbeReply,
    ProbeRequest,
    SessionMessage,
    SessionRefused,
    decode_frame,
    encode_frame,
)
from scheduler.model.shares import is_within_share, namespace_of
from scheduler.protocols import Trace

SEND_S = 5.0
"""The session is closed if a send blocks for this long."""
CLOSE_S = 1.0
CLOSES_PER_ITERATION = 64
"""How many sessions a replica ends in one event loop iteration. Thousands at once would cause an election."""
REQUESTS_MAX = 128
"""Maximum number of concurrent requests of each kind per session."""
_REPLY_TO: dict[type, type[AgentReply]] = {LogsRequest: LogsReply, ExecRequest: ExecReply, ProbeRequest: ProbeReply}


class SessionLost(Exception):
    """The WebSocket is closed or stalled."""


class BadFrame(Exception):
    """The agent sent a malformed frame."""


class SessionConnection:
    """Send, receive and trace the frames of one agent's WebSocket.

    Heartbeats outside the trace sample carry no message ID. Neither they nor their confirmations are traced.

    Args:
        channel: The accepted WebSocket.
        trace: This process's tracer.
        peer: The node ID, once known.
    """

    def __init__(self, channel: Channel, trace: Trace, peer: str = "?") -> None:
        self.peer = peer
        self._channel = channel
        self._trace = trace
        self._traced_heartbeat = 0

    def try_send(self, body: SessionMessage) -> bool:
        """Send one message if that is possible without waiting, and return whether it was sent."""
        message, data = self._encode(body)
        if not self._channel.try_send(data):
            return False
        self._trace_send(message, body, data)
        return True

    async def send(self, body: SessionMessage) -> None:
        """Send one message; raises SessionLost."""
        message, data = self._encode(body)
        self._trace_send(message, body, data)
        try:
            if not self._channel.try_send(data):
                async with asyncio.timeout(SEND_S):
                    await self._channel.send_bytes(data)
        except (TimeoutError, ConnectionError) as error:
            await self.close("send-failed")
            raise SessionLost(f"{self.peer} is not accepting data: {error!r}") from None

    async def receive(self) -> SessionMessage | None:
        """Return the next message, or None if the agent closed the connection. Raises BadFrame."""
        try:
            data = await self._channel.receive()
        except ChannelClosed:
            return None
        except ProtocolViolation as error:
            raise BadFrame(error.message) from None
        try:
            frame = decode_frame(data)
        except DECODE_ERRORS as error:
            raise BadFrame(str(error)) from None
        self._trace.observe(frame.lc, frame.hlc)
        if frame.m:
            if isinstance(frame.body, Heartbeat):
                self._traced_heartbeat = frame.body.number
            self.peer = getattr(frame.body, "node", self.peer)
            self._trace.emit("recv", m=frame.m, fr=self.peer, type=type(frame.body).__name__, bytes=len(data))
        return frame.body

    async def reject(self, code: str, message: str, hint: str) -> None:
        """Send an error and close."""
        await self._send_and_close(SessionRefused(code, message, hint), code)

    async def goodbye(self, why: str, address: str = "", owner: str = "") -> None:
        """Send `Goodbye` and close."""
        await self._send_and_close(Goodbye(why, address, owner), why)

    async def close(self, why: str) -> None:
        """Close without sending a message."""
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._channel.close(why)
        except (TimeoutError, ConnectionError):
            pass

    def _encode(self, body: SessionMessage) -> tuple[str, bytes]:
        """Return the message's ID in the trace, or "" if it is not traced, and its frame."""
        message, lamport, hybrid = self._trace.stamp_send()
        is_unsampled = isinstance(body, HeartbeatConfirmed) and body.number != self._traced_heartbeat
        if is_unsampled or isinstance(body, ExecRequest):
            message = ""
        return message, encode_frame(Frame(message, lamport, hybrid, body))

    def _trace_send(self, message: str, body: SessionMessage, data: bytes) -> None:
        if message:
            self._trace.emit("send", m=message, to=self.peer, type=type(body).__name__, bytes=len(data))

    async def _send_and_close(self, body: SessionMessage, why: str) -> None:
        try:
            await self.send(body)
        except SessionLost:
            return
        await self.close(why)


class PendingRequests:
    """Send log, exec and probe requests to one agent, and match its replies to them."""

    def __init__(self, connection: SessionConnection, node: str) -> None:
        self._connection = connection
        self._node = node
        self._requests: dict[tuple[type[AgentReply], int], tuple[str, asyncio.Future[AgentReply]]] = {}
        self._request_number = 0

    async def send(self, request: AgentRequest, *, timeout_s: float) -> AgentReply:
        """Send a request to the agent, and return its reply of the same kind.

        Raises:
            NodeUnreachable: The agent did not respond in time, or the session ended.
            Overloaded: Too many requests of this kind are pending.
        """
        kind = _REPLY_TO[type(request)]
        namespace = "" if isinstance(request, ProbeRequest) else namespace_of(request.allocation)
        holders = [holder for (pending, _), (holder, _) in self._requests.items() if pending is kind]
        if not is_within_share(namespace, holders, REQUESTS_MAX):
            raise Overloaded(f"node {self._node} has too many pending requests", hint="retry later")
        self._request_number += 1
        number = self._request_number
        future: asyncio.Future[AgentReply] = asyncio.get_running_loop().create_future()
        self._requests[kind, number] = namespace, future
        try:
            await self._connection.send(replace(request, id=number))
            async with asyncio.timeout(timeout_s + request.wait_ms / 1000):
                return await future
        except (TimeoutError, SessionLost):
            raise NodeUnreachable(
                f"node {self._node} did not answer in time", hint="is its agent running?", node=self._node
            ) from None
        finally:
            del self._requests[kind, number]

    def on_reply(self, reply: AgentReply) -> None:
        """Complete the reply's request, unless it has timed out."""
        _, future = self._requests.get((type(reply), reply.id), ("", None))
        if future is not None and not future.done():
            future.set_result(reply)

    def fail_all(self) -> None:
        """Fail the pending requests, because the session has ended."""
        for _, future in self._requests.values():
            if not future.done():
                future.set_exception(NodeUnreachable(f"the session of {self._node} ended", node=self._node))
