"""Relay a local TCP port to a member. Threads do the work, so a test may block, or run any event loop."""

from __future__ import annotations

import base64
import contextlib
import os
import socket
import struct
import threading
from typing import NamedTuple

from pytest_skerry.command import Command, EnclosingRun, SkerryError
from pytest_skerry.peers import Endpoint, choose_lookup

CHUNK_BYTES = 64 << 10
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


class Address(NamedTuple):
    """An address that leads to a member. As a string, it is ``HOST:PORT``."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class Relay:
    """A listening socket, whose connections go through the command to one port of a member.

    Attributes:
        refusals: Why connections were reset instead of relayed.

    Raises:
        SkerryError: This machine cannot tell which user connects.
    """

    def __init__(self, command: Command | EnclosingRun, member: str, port: int, via: str) -> None:
        self._command = command
        self._route = {"member": member, "port": port, "via": via}
        self._owner_of = choose_lookup()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._clients: set[socket.socket] = set()
        self._is_closed = False
        self.address = Address(*self._listener.getsockname())
        self.refusals: set[str] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Stop listening, and end the connections."""
        self._is_closed = True
        with contextlib.suppress(OSError):  # only a connection wakes `accept` on every platform
            socket.create_connection(self.address, timeout=1).close()
        for client in list(self._clients):
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with self._listener:
            while not self._is_closed:
                with contextlib.suppress(ConnectionError):
                    client, peer = self._listener.accept()
                    self._clients.add(client)
                    threading.Thread(target=self._serve, args=(client, peer), daemon=True).start()

    def _admits(self, client: socket.socket, peer: Endpoint) -> bool:
        """Any local user can connect to loopback, but must not reach a member with the test's credentials."""
        uid = self._owner_of(peer, self.address)
        if uid not in (None, 0, os.getuid(), os.geteuid()):
            self.refusals.add(f"a connection from another user (UID {uid})")
            return False
        # After a reset, the endpoints may already belong to a new connection, and the old one's data is still readable.
        if uid is not None and _is_connected(client):
            return True
        if not _has_left_without_data(client):
            self.refusals.add("a client that was not identified as yours; if it is, let it await a response")
        return False

    def _serve(self, client: socket.socket, peer: Endpoint) -> None:
        with client:
            try:
                if self._is_closed or not self._admits(client, peer):
                    raise ConnectionRefusedError
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._carry(client, self._command.request("connect", **self._route))
            except (SkerryError, OSError):
                _reset(client)
            self._clients.discard(client)

    def _carry(self, client: socket.socket, connection: int) -> None:
        broken = threading.Event()
        sender = threading.Thread(target=self._send, args=(client, connection, broken), daemon=True)
        sender.start()
        try:
            while data := base64.b64decode(self._command.request("receive", connection=connection)):
                client.sendall(data)
            client.shutdown(socket.SHUT_WR)
        except (SkerryError, OSError):
            broken.set()
            _reset(client)
            self._release(connection)
        sender.join()
        self._release(connection)

    def _send(self, client: socket.socket, connection: int, broken: threading.Event) -> None:
        try:
            while data := client.recv(CHUNK_BYTES):
                self._command.request("send", connection=connection, data=base64.b64encode(data).decode())
            if not broken.is_set():
                self._command.request("send", connection=connection, data="")
        except SkerryError:
            pass  # the other direction fails too, once it has delivered what the member sent
        except OSError:
            self._release(connection)

    def _release(self, connection: int) -> None:
        with contextlib.suppress(SkerryError):
            self._command.request("close", connection=connection)


def _is_connected(client: socket.socket) -> bool:
    try:
        client.getpeername()
    except OSError:
        return False
    return True


def _has_left_without_data(client: socket.socket) -> bool:
    """Such a client only checked that the port is open, and deserves no warning."""
    try:
        return not client.recv(1, socket.MSG_DONTWAIT)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


def _reset(client: socket.socket) -> None:
    """Wake the sending thread, and have the close reset the connection. A clean end could pass for a whole response."""
    with contextlib.suppress(OSError):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        client.shutdown(socket.SHUT_RD)
