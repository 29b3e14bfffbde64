from __future__ import annotations

import asyncio

from cluster.network import Channel, ChannelClosed
from raft.errors import ProtocolViolation
from raft.messages import DECODE_ERRORS
from scheduler.protocols import Trace
from scheduler.session import (
    Frame,
    Goodbye,
    Heartbeat,
    HeartbeatConfirmed,
    SessionMessage,
    SessionRefused,
    decode_frame,
    encode_frame,
)

SEND_S = 5.0
"""The session is closed if a send blocks for this long."""
CLOSE_S = 1.0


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

    async def send(self, body: SessionMessage) -> None:
        """Send one message; raises SessionLost."""
        message, lamport, hybrid = self._trace.stamp_send()
        traced = not isinstance(body, HeartbeatConfirmed) or body.number == self._traced_heartbeat
        data = encode_frame(Frame(message if traced else "", lamport, hybrid, body))
        if traced:
            self._trace.emit("send", m=message, to=self.peer, type=message_type(body), bytes=len(data))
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
            size = len(data)
            self._trace.emit("recv", m=frame.m, fr=self.peer, type=message_type(frame.body), bytes=size)
        return frame.body

    async def reject(self, code: str, message: str, hint: str) -> None:
        """Send an error and close."""
        await self._send_and_close(SessionRefused(code, message, hint), code)

    async def goodbye(self, why: str) -> None:
        """Send `Goodbye` and close."""
        await self._send_and_close(Goodbye(why), why)

    async def close(self, why: str) -> None:
        """Close without sending a message."""
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._channel.close(why)
        except (TimeoutError, ConnectionError):
            pass

    async def _send_and_close(self, body: SessionMessage, why: str) -> None:
        try:
            await self.send(body)
        except SessionLost:
            return
        await self.close(why)


def message_type(body: SessionMessage) -> str:
    """Return the name of a message's type."""
    return type(body).__name__
