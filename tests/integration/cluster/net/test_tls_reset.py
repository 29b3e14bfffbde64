"""A TLS connection that is reset at once, as the chaos proxy does for a stopped replica, is closed only once."""

from __future__ import annotations

import gc
import os
import socket
import struct
from pathlib import Path

import pytest
import uvloop

from cluster.identity.certificates import Authority
from cluster.identity.tls import link_client_context
from cluster.net.interfaces import DialFailed
from cluster.net.tcp import AiohttpNetwork


def test_reset_during_the_handshake_closes_no_other_descriptor(tmp_path: Path) -> None:
    context = link_client_context(Authority.create(tmp_path, "test").pem)
    network, wrap_bio = AiohttpNetwork(tls=context), context.wrap_bio

    def reset_before_the_hello(*arguments, **options):
        with server.accept()[0] as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return wrap_bio(*arguments, **options)

    async def dial(server: socket.socket) -> None:
        context.wrap_bio = reset_before_the_hello
        address = f"127.0.0.1:{server.getsockname()[1]}"
        async with network.client() as client:
            for _ in range(5):
                open_before = len(os.listdir("/proc/self/fd"))
                with pytest.raises(DialFailed) as failure:  # its traceback keeps the socket object alive
                    await client.dial(address, "/", headers={}, frame_bytes_max=1, close_s=1)
                with open(os.devnull) as file:  # noqa: ASYNC230  takes the socket's number
                    del failure
                    gc.collect()
                    os.fstat(file.fileno())
        assert len(os.listdir("/proc/self/fd")) <= open_before

    with socket.create_server(("127.0.0.1", 0)) as server:
        uvloop.run(dial(server))
