"""The aiohttp connector for outgoing connections. It is apart from `tcp`, so that clients do not import the server."""

from __future__ import annotations

import socket
from ssl import SSLContext
from typing import Any

import aiohttp


class _TransportSocket(socket.socket):
    """A socket that only its transport closes, never the garbage collector.

    If a connection is reset while uvloop 0.23 is still setting it up, uvloop closes the descriptor without telling the
    socket object. Collecting that object would close the number again, by then another connection's or a file's.
    """

    def __del__(self) -> None:
        self.detach()


def tcp_connector(*, ssl: SSLContext | bool = True, **options: Any) -> aiohttp.TCPConnector:
    """Create an aiohttp connector that is safe to use with TLS on uvloop. By default, it trusts the system's CAs."""
    return aiohttp.TCPConnector(ssl=ssl, socket_factory=lambda address: _TransportSocket(*address[:3]), **options)
