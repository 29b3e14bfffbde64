from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from agents.sandboxer import protocol

READS_PER_WAKE = 64


class Channel(Protocol):
    """An ordered, two-way message channel to the sandboxer. The simulator has its own implementation."""

    def open(self, on_message: Callable[[dict[str, Any]], None], on_closed: Callable[[str], None]) -> None:
        """Start receiving. `on_closed` is called once with a reason, unless this side closed the channel."""
        ...

    def send(self, message: dict[str, Any]) -> None:
        """Queue a message; never blocks."""
        ...

    def close(self) -> None:
        """Close the channel. Idempotent."""
        ...


class SocketChannel:
    """A channel over a connected, non-blocking SOCK_SEQPACKET socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._loop = asyncio.get_running_loop()
        self._outbox: deque[bytes] = deque()
        self._closed = False
        self._on_message: Callable[[dict[str, Any]], None]
        self._on_closed: Callable[[str], None]

    def open(self, on_message: Callable[[dict[str, Any]], None], on_closed: Callable[[str], None]) -> None:
        """See `Channel.open`."""
        self._on_message, self._on_closed = on_message, on_closed
        self._loop.add_reader(self._sock.fileno(), self._readable)

    def send(self, message: dict[str, Any]) -> None:
        """See `Channel.send`."""
        self._outbox.append(protocol.encode(message))
        self._writable()

    def close(self) -> None:
        """See `Channel.close`."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._sock.fileno())
        self._loop.remove_writer(self._sock.fileno())
        self._sock.close()

    def _writable(self) -> None:
        if self._closed:
            return
        try:
            while self._outbox:
                protocol.send(self._sock, self._outbox[0])
                self._outbox.popleft()
        except BlockingIOError:
            self._loop.add_writer(self._sock.fileno(), self._writable)
            return
        except (OSError, protocol.ProtocolError) as error:
            self._fail(f"sending failed: {error}")
            return
        self._loop.remove_writer(self._sock.fileno())

    def _readable(self) -> None:
        try:
            for _ in range(READS_PER_WAKE):
                if self._closed:
                    return
                message = protocol.receive(self._sock)
                if message is None:
                    self._fail("the sandboxer closed the connection")
                    return
                self._on_message(message)
        except BlockingIOError:
            return
        except (OSError, protocol.ProtocolError) as error:
            self._fail(f"receiving failed: {error!r}")

    def _fail(self, reason: str) -> None:
        if not self._closed:
            self.close()
            self._on_closed(reason)
