"""The HTTP transport, and `SyncClient` on top of it."""

from __future__ import annotations

import asyncio
import inspect
import threading
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import AsyncMock

import msgspec
import pytest

from skerry.client import Client, SyncClient
from skerry.client.http import HttpPool
from skerry.errors import ApiError, ClientMisused, UnexpectedResponse

SIZED = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nbo\r\n2\r\ndy\r\n0\r\n\r\n"


@asynccontextmanager
async def serving(response: bytes, requests: int = 1):
    """Yield a function that fetches a body, and the connections. The server closes each after `requests`."""
    connections = []

    async def serve(reader, writer):
        connections.append(writer)
        for _ in range(requests):
            await reader.readuntil(b"\r\n\r\n")
            for byte in response:
                writer.write(bytes([byte]))
                await asyncio.sleep(0)
        writer.close()

    async def fetch():
        async with pool.request("GET", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "/") as received:
            return await received.read()

    pool = HttpPool(None, {})
    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        try:
            yield fetch, connections
        finally:
            await pool.close()
            for writer in connections:
                writer.close()


@pytest.mark.parametrize(
    "response", [SIZED, CHUNKED, b"HTTP/1.0 200 OK\r\n\r\nbody", b"HTTP/1.1 100 Continue\r\n\r\n" + SIZED]
)
async def test_every_framing_is_read(response):
    async with serving(response) as (fetch, _):
        assert await fetch() == b"body"


@pytest.mark.parametrize("response", [SIZED[:-1], CHUNKED[:-5], SIZED[:20], b"", b"S"])
async def test_truncated_response_is_an_error(response):
    async with serving(response) as (fetch, _):
        with pytest.raises(ConnectionError):
            await fetch()


async def test_connection_is_reused():
    async with serving(CHUNKED, requests=3) as (fetch, connections):
        assert [await fetch() for _ in range(3)] == [b"body"] * 3
    assert len(connections) == 1


def test_sync_client_has_the_methods_and_arguments_of_the_async_one():
    def public(instance):
        return {name for name in dir(instance) if not name.startswith("_")}

    client = Client("localhost:1", token="t")
    with SyncClient("localhost:1", token="t") as blocking:
        assert public(blocking) == public(client) | {"close"}, "add the resource to skerry/client/sync.py"
        for resource in public(client):
            assert public(getattr(blocking, resource)) == public(getattr(client, resource))
        assert inspect.signature(blocking.jobs.submit) == inspect.signature(client.jobs.submit)
    assert inspect.signature(SyncClient) == inspect.signature(Client)


class Replica(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Authorization"] == "Bearer secret" else 403)
        self.end_headers()
        self.wfile.write(b'{"index": 1, "k": "heartbeat", "current": true}\n')


class Heartbeat(msgspec.Struct):
    index: int


class Other(msgspec.Struct):
    index: str


@pytest.mark.parametrize(("method", "outcome"), [("GET", "not-done"), ("POST", "unknown")])
async def test_response_is_decoded_as_the_given_type(method, outcome):
    async with Client("localhost:1", token="t") as client:
        transport = client._transport
        transport._request = AsyncMock(return_value=(200, b'{"index": 1, "added_later": true}'))
        assert await transport.call(method, "/v1/x", returns=Heartbeat) == Heartbeat(1)
        assert await transport.get_pages("/v1/x", "items", returns=Heartbeat) == Heartbeat(1)
        with pytest.raises(UnexpectedResponse, match=r"/v1/x succeeded, but .* `\$.index`") as caught:
            await transport.call(method, "/v1/x", returns=Other)
        with pytest.raises(UnexpectedResponse):
            await transport.get_pages("/v1/x", "items", returns=Other)
    assert (caught.value.outcome, transport._request.await_count) == (outcome, 4)


async def test_sync_client_finds_the_cluster_and_works_inside_an_event_loop(monkeypatch, tmp_path):
    with HTTPServer(("127.0.0.1", 0), Replica) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        (tmp_path / "token").write_text("secret\n")
        address = f"127.0.0.1:{server.server_port}"
        monkeypatch.setattr("os.environ", {"SKERRY_ADDRESS": address, "SKERRY_TOKEN_FILE": str(tmp_path / "token")})
        monkeypatch.chdir(tmp_path)
        try:
            with SyncClient() as client:
                assert client.cluster.status()["index"] == 1
                assert len(list(client.events.stream(follow=False))) == 1
            with pytest.raises(ClientMisused):
                client.cluster.status()
            with SyncClient(token="wrong") as client, pytest.raises(ApiError):
                client.cluster.status()
        finally:
            server.shutdown()
    assert "skerry-client" not in [thread.name for thread in threading.enumerate()]
