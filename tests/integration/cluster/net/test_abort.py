"""Aborting a connection discards its unsent data, on a real kernel."""

from __future__ import annotations

import socket
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from cluster.net.tcp import _reset


def test_unsent_data_never_arrives_after_an_abort() -> None:
    """The request is retried on another connection, so the original must not arrive after a partition heals."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        far, _ = server.accept()
    with far:
        near.setblocking(False)
        written = 0
        with suppress(BlockingIOError):
            while True:
                written += near.send(bytes(1 << 16))
        channel: Any = SimpleNamespace(get_extra_info=lambda _: near)
        _reset(channel)
        near.close()
        arrived = 0
        with suppress(ConnectionResetError):
            while data := far.recv(1 << 20):
                arrived += len(data)
    assert arrived < written
