"""However a TLS connection ends, reference counting frees it. A replica's collector would not see a frozen cycle."""

from __future__ import annotations

import asyncio
import contextlib
import copyreg
import gc
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
import uvloop
from tblib.pickling_support import pickle_exception

from cluster.identity.certificates import Authority, Credentials
from cluster.identity.principal import Role
from cluster.net.interfaces import ChannelClosed, Request, Response, UpgradeRequest
from cluster.net.tcp import AiohttpNetwork
from testbed.polling import eventually

PARTS = {"Connection", "_Connection", "SSLProtocol", "BaseRequest", "WebSocketResponse", "ClientWebSocketResponse"}
HEAD = b"PUT / HTTP/1.1\r\nHost: test\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"


@pytest.fixture(autouse=True)
def without_collections() -> Iterator[None]:
    gc.freeze()
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


@pytest.fixture(autouse=True)
def copied_errors_keep_tracebacks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Importing Dask has this effect on the whole process."""
    monkeypatch.setitem(copyreg.dispatch_table, ssl.SSLCertVerificationError, pickle_exception)


def remaining_parts() -> list[object]:
    named = (instance for instance in gc.get_objects() if type(instance).__name__ in PARTS)
    return [part for part in named if type(part).__module__.startswith(("aiohttp.", "uvloop.", "asyncio.", "cluster."))]


def provision(directory: Path) -> Credentials:
    Authority.create(directory, "test").provision(directory / "n1", Role.REPLICA, "n1", 600)
    return Credentials(directory / "n1")


class Echo:
    async def respond(self, request: Request) -> Response:
        return Response(200, b"".join([chunk async for chunk in request.body()]))


async def cut_on_message(request: UpgradeRequest) -> None:
    channel = await request.accept(frame_bytes_max=100, close_s=1)
    with contextlib.suppress(ChannelClosed):
        await channel.receive()
    channel.cut()


async def send(port: int, tls: ssl.SSLContext | None, data: bytes) -> None:
    """Send `data`, and abort the connection once the server has reacted."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
    writer.write(data)
    try:
        await reader.read(1)
    except OSError as error:
        error.__traceback__ = None  # the reader keeps the error
    writer.transport.abort()


async def break_link(port: int, tls: ssl.SSLContext, *, by_server: bool) -> None:
    async with AiohttpNetwork(tls=tls).client() as client:
        channel = await client.dial(f"127.0.0.1:{port}", "/link", headers={}, frame_bytes_max=100, close_s=1)
        if by_server:
            await channel.send_bytes(b"cut")
            with contextlib.suppress(ChannelClosed):
                await channel.receive()
        await channel.hang_up()


ENDINGS = {
    "whole body": lambda port, own, _: send(port, own, HEAD + b"ab"),
    "half a body": lambda port, own, _: send(port, own, HEAD + b"a"),
    "not TLS": lambda port, *_: send(port, None, HEAD),
    "untrusted certificate": lambda port, _, foreign: send(port, foreign, HEAD),
    "link cut by the server": lambda port, own, _: break_link(port, own, by_server=True),
    "link cut by the client": lambda port, own, _: break_link(port, own, by_server=False),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_ended_connection_is_freed_by_reference_counting(tmp_path: Path, ending: str) -> None:
    own, foreign = provision(tmp_path / "own"), provision(tmp_path / "foreign")
    foreign.client.load_verify_locations(cadata=own.ca_pem)

    async def connect() -> None:
        listener = await AiohttpNetwork().listen(
            "127.0.0.1:0", key="test", sockets={"/link": cut_on_message}, api=Echo(), tls=own.links
        )
        try:
            await ENDINGS[ending](listener.port, own.client, foreign.client)
            with contextlib.suppress(AssertionError):
                await eventually(lambda: not remaining_parts(), timeout_s=10, pause_s=0.02)
            assert not [(part, list(map(type, gc.get_referrers(part)))) for part in remaining_parts()]
        finally:
            await listener.close()

    uvloop.run(connect())
