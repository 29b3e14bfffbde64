"""The sandboxer's Unix socket server and its request handlers.

A client is disconnected if it sends malformed data, skips the hello or stops reading. Workloads and other clients are
not affected.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from agents.sandboxer import linux, protocol
from agents.sandboxer.loop import Loop
from agents.sandboxer.trace import Tracer

CLIENTS_MAX: Final = 64
OUTBOX_MAX: Final = 8192
MESSAGES_PER_WAKE: Final = 32
_UCRED: Final = struct.Struct("3i")


@dataclass(slots=True)
class Client:
    """One connection."""

    number: int
    sock: socket.socket
    outbox: deque[bytes] = field(default_factory=deque)


class Server:
    """Accept connections on the socket in `directory`. Workloads and other non-root users may not connect."""

    def __init__(self, loop: Loop, directory: str, tracer: Tracer) -> None:
        self._loop = loop
        self._tracer = tracer
        self._clients: dict[int, Client] = {}
        self._next_number = 1
        self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._path = protocol.socket_path(directory, self._directory_fd)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
        self._on_message: Callable[[int, protocol.Json], None]
        self._on_disconnect: Callable[[int], None]

    def listen(self, on_message: Callable[[int, protocol.Json], None], on_disconnect: Callable[[int], None]) -> None:
        """Start listening. The caller holds the directory lock, so any existing socket file is stale.

        `on_message` receives (client number, message) and may raise ProtocolError to disconnect the client.
        """
        self._on_message, self._on_disconnect = on_message, on_disconnect
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        umask = os.umask(0o177)
        try:
            self._listener.bind(self._path)
        finally:
            os.umask(umask)
        self._listener.listen(CLIENTS_MAX)
        self._listener.setblocking(False)
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def stop_listening(self) -> None:
        """Stop accepting connections, and remove the socket file."""
        self._loop.remove(self._listener.fileno())
        self._listener.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        os.close(self._directory_fd)

    def close(self) -> None:
        """Flush what can be sent without blocking, and close all connections."""
        for client in list(self._clients.values()):
            self._flush(client)
            self._drop(client)

    # -- connections ------------------------------------------------------------------------------

    def _accept(self) -> None:
        try:
            sock, _ = self._listener.accept()
        except OSError:
            return
        pid, uid, _ = _UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
        if uid not in (0, os.geteuid()) or linux.in_other_pid_namespace(pid) or len(self._clients) >= CLIENTS_MAX:
            sock.close()
            return
        sock.setblocking(False)
        client = Client(self._next_number, sock)
        self._next_number += 1
        self._clients[client.number] = client
        self._loop.add_reader(sock.fileno(), lambda: self._readable(client))

    def _drop(self, client: Client) -> None:
        if self._clients.pop(client.number, None) is not None:
            self._loop.remove(client.sock.fileno())
            client.sock.close()
            self._on_disconnect(client.number)

    def send(self, number: int, message: protocol.Json) -> None:
        """Queue a message for a client, if it is still connected. Never blocks."""
        client = self._clients.get(number)
        if client is None:
            return
        message["lc"], message["hlc"] = self._tracer.tick()
        client.outbox.append(protocol.encode(message))
        if len(client.outbox) > OUTBOX_MAX:
            self._drop(client)
        elif len(client.outbox) == 1:
            self._flush(client)

    def _flush(self, client: Client) -> None:
        try:
            while client.outbox:
                protocol.send(client.sock, client.outbox[0])
                client.outbox.popleft()
        except BlockingIOError:
            self._loop.add_writer(client.sock.fileno(), lambda: self._flush(client))
        except (OSError, protocol.ProtocolError):
            self._drop(client)
        else:
            self._loop.remove_writer(client.sock.fileno())

    def _readable(self, client: Client) -> None:
        try:
            for _ in range(MESSAGES_PER_WAKE):
                if client.number not in self._clients:
                    return
                message = protocol.receive(client.sock)
                if message is None:
                    self._drop(client)
                    return
                self._tracer.observe(message.get("lc"), message.get("hlc"))
                self._on_message(client.number, message)
        except BlockingIOError:
            return
        except (OSError, protocol.ProtocolError):
            self._drop(client)
