"""The aiohttp connector for outgoing connections. It is apart from `tcp`, so that clients do not import the server."""

from __future__ import annotations

import functools
import socket
from ssl import PROTOCOL_TLS_CLIENT, SSLContext, SSLObject, create_default_context
from typing import Any

import aiohttp


class _TransportSocket(socket.socket):
    """A socket that only its transport closes, never the garbage collector.

    If a connection is reset while uvloop 0.23 is still setting it up, uvloop closes the descriptor without telling the
    socket object. Collecting that object would close the number again, by then another connection's or a file's.
    """

    def __del__(self) -> None:
        self.detach()


class _SystemTrust(SSLContext):
    """Trusts the system's CAs, and reads them at the first handshake.

    aiohttp's own default context cannot be used, because the command line imports aiohttp without those CAs.
    """

    @functools.cached_property
    def _loaded(self) -> SSLContext:
        return create_default_context()

    def wrap_bio(self, *arguments: Any, **options: Any) -> SSLObject:
        return self._loaded.wrap_bio(*arguments, **options)


_SYSTEM_TRUST = _SystemTrust(PROTOCOL_TLS_CLIENT)


def tcp_connector(*, ssl: SSLContext | bool = True, **options: Any) -> aiohttp.TCPConnector:
    """Create an aiohttp connector that is safe to use with TLS on uvloop. By default, it trusts the system's CAs."""
    return aiohttp.TCPConnector(
        ssl=_SYSTEM_TRUST if ssl is True else ssl,
        socket_factory=lambda address: _TransportSocket(*address[:3]),
        **options,
    )
