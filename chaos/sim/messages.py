from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from chaos.sim.ends import Endpoint
from chaos.sim.lives import Incarnation
from chaos.sim.net import Listener, SimNetwork
from chaos.sim.pipes import DATA, FIN, RESET

UNCONSUMED_MAX_BYTES: Final = 256 << 10
"""`drain` blocks while more than this many bytes are in flight or unread."""


class MessageEndpoint(Endpoint):
    """An endpoint that carries whole messages. On the server side, `on_open` is called with the first segment."""

    def __init__(
        self,
        net: SimNetwork,
        incarnation: Incarnation,
        context: Context,
        on_open: Callable[[MessageEndpoint], None] | None = None,
    ) -> None:
        self.net = net
        self.incarnation = incarnation
        self.host = incarnation.host
        self.context = context
        self._on_open = on_open
        self.gone = self.fin_sent = self.fin_received = False
        self.backlog = []
        self.inbox: deque[Any] = deque()
        self.error: OSError | None = None
        """The error that broke the connection."""
        self.close_code: Any = None
        """The close code sent by the peer."""
        self._reader: asyncio.Future[None] | None = None
        self._reader_done: asyncio.Future[None] | None = None
        """Resolved when an interrupted reader has returned."""
        self._writers: list[asyncio.Future[None]] = []
        self._unconsumed = 0

    @property
    def closed(self) -> bool:
        """Whether sending is no longer possible."""
        return self.gone or self.fin_sent

    @property
    def ended(self) -> bool:
        """Whether nothing more will arrive. The inbox may still hold messages."""
        return self.gone or self.fin_received

    def send(self, message: Any, size: int) -> bool:
        """Send a message of `size` bytes without blocking.

        Returns:
            Whether the caller should wait with `drain`.

        Raises:
            ConnectionResetError: The connection is closed or was reset.
        """
        if self.gone or self.fin_sent:
            raise ConnectionResetError(104, "Connection reset by peer" if self.error else "the connection is closed")
        if not self.incarnation.dead:
            self._unconsumed += size
            self.out.send(DATA, (size, message))
        return self._unconsumed > UNCONSUMED_MAX_BYTES

    async def drain(self) -> None:
        """Wait until the peer has read enough. Raises ConnectionResetError."""
        while self._unconsumed > UNCONSUMED_MAX_BYTES:
            if self.gone:
                raise ConnectionResetError(104, "Connection reset by peer")
            writer: asyncio.Future[None] = self.net.loop.create_future()
            self._writers.append(writer)
            try:
                await writer
            finally:
                if writer in self._writers:
                    self._writers.remove(writer)

    async def receive(self) -> Any:
        """Return the next message.

        Raises:
            EOFError: The peer closed the connection. See `close_code`.
            OSError: The connection is broken.
        """
        while not self.inbox:
            if self.error is not None:
                raise self.error
            if self.fin_received:
                raise EOFError
            if self.gone:
                raise ConnectionResetError(104, "the connection is closed")
            await self.wait()
        return self.take()

    async def wait(self) -> None:
        """Wait until a message may have arrived or the connection has ended."""
        assert self._reader is None, "two readers of one connection"
        self._reader = self.net.loop.create_future()
        try:
            await self._reader
        finally:
            self._reader = None
            if self._reader_done is not None and not self._reader_done.done():
                self._reader_done.set_result(None)

    async def interrupt_reader(self) -> None:
        """Wake the current reader and wait for it to return."""
        reader = self._reader
        if reader is None:
            return
        reader_done = self._reader_done = self.net.loop.create_future()
        if not reader.done():
            reader.set_result(None)
        await reader_done

    def take(self) -> Any:
        """Pop the oldest message. The inbox must not be empty."""
        size, message = self.inbox.popleft()
        peer = self.peer
        peer._unconsumed -= size
        if peer._writers and peer._unconsumed <= UNCONSUMED_MAX_BYTES and not peer.incarnation.dead:
            peer._wake_writers()
        return message

    def finish(self, code: Any = None) -> None:
        """Half-close: send FIN after the pending data, and keep receiving."""
        if not (self.gone or self.fin_sent or self.incarnation.dead):
            self.fin_sent = True
            self.out.send(FIN, code)
            self._release_if_closed()

    def close(self, code: Any = None) -> None:
        """Send FIN after the pending data, and stop receiving."""
        if self.gone or self.incarnation.dead:
            return
        self.finish(code)
        self.gone = True
        self._wake()

    def abort(self, *, lingers: bool = True) -> None:
        """Reset the connection. With `lingers` false, discard unsent data first."""
        if self.gone or self.incarnation.dead:
            return
        self.gone = True
        if lingers:
            self.out.send(RESET, None)
        else:
            self.out.reset()
        self.incarnation.sockets.pop(self, None)
        self._wake()

    # -- Endpoint -------------------------------------------------------------------------------

    def deliver(self, kind: int, data: Any) -> None:
        """Handle a segment, in order."""
        if kind == DATA:
            self.inbox.append(data)
            reader = self._reader
            if reader is not None and not reader.done():
                reader.set_result(None)
        elif kind == FIN:
            self.close_code = data
            self._wake()
        elif self._on_open is not None:
            try:
                self._on_open(self)
            except Exception as error:
                message = "fatal error: the connection handler failed"
                self.net.loop.call_exception_handler({"message": message, "exception": error})
                self.abort()

    def on_reset(self, error: OSError) -> None:
        """Record the error and wake all readers and writers."""
        self.error = error
        self._wake()

    def unread(self) -> bool:
        """Return whether the inbox has messages."""
        return bool(self.inbox)

    # -- internals ------------------------------------------------------------------------------

    def _wake(self) -> None:
        reader = self._reader
        if reader is not None and not reader.done():
            reader.set_result(None)
        self._wake_writers()

    def _wake_writers(self) -> None:
        for writer in self._writers:
            if not writer.done():
                writer.set_result(None)


def listen(net: SimNetwork, port: int, on_open: Callable[[MessageEndpoint], None]) -> Listener:
    """Accept message connections on a port of the calling process's machine."""
    return net.listen(
        port, lambda network, incarnation, context: MessageEndpoint(network, incarnation, context, on_open)
    )


async def dial(net: SimNetwork, host: str, port: int) -> MessageEndpoint:
    """Connect to a port; raises OSError."""
    end: MessageEndpoint = await net.dial(host, port, MessageEndpoint)
    return end
