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

from cluster.errors import OutcomeUnknown
from skerry.client import Client, SyncClient
from skerry.client.connection import Connection
from skerry.client.exchange import Exchange
from skerry.errors import ApiError, ClientMisused, UnexpectedResponse, Unreachable

SIZED = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\n\r\n"
REDIRECT = b"HTTP/1.1 307 Moved\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n"


@asynccontextmanager
async def serving(*responses: bytes):
    """Yield a function that sends a request, and the connections. Each gets `responses`, and is then closed."""
    connections = []

    async def serve(reader, writer):
        connections.append(writer)
        for response in responses:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)
        writer.close()

    async def send(method="GET"):
        return await exchange.send(method, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "/")

    exchange = Exchange(Connection(), "t")
    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        try:
            yield send, connections
        finally:
            await exchange.close()
            for writer in connections:
                writer.close()


@pytest.mark.parametrize("response", [SIZED[:-1], CHUNKED[:-5], SIZED[:20], b"", b"not HTTP\r\n\r\n"])
async def test_write_with_a_broken_response_has_an_unknown_outcome(response):
    async with serving(response) as (send, _):
        with pytest.raises(OutcomeUnknown):
            await send("POST")


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
async def test_write_is_not_repeated_when_a_reused_connection_breaks(method):
    async with serving(SIZED, b"") as (send, connections):
        await send()
        with pytest.raises(OutcomeUnknown):
            await send(method)
    assert len(connections) == 1


@pytest.mark.parametrize(
    "response",
    [
        b'HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{"index":',
        b'HTTP/1.1 502 Bad Gateway\r\nContent-Length: 13\r\n\r\n{"error":"\xe9"}',
    ],
)
async def test_write_with_an_unreadable_response_is_in_doubt(response):
    async with serving(response) as (send, _):
        with pytest.raises((ApiError, OutcomeUnknown)) as caught:
            await send("POST")
    assert caught.value.outcome == "unknown"


async def test_redirect_is_not_followed():
    async with serving(REDIRECT) as (send, _):
        with pytest.raises(Unreachable, match="not a Skerry replica"):
            await send()


@pytest.mark.parametrize(
    "address", ["https://a..b:1", "https://u:p@localhost:1", "https://:1", "https://a:b", "ftp://a"]
)
async def test_write_to_an_invalid_address_is_not_done(address):
    async with Client([address], token="t", allow_clear_text=True) as client:
        with pytest.raises(Unreachable, match="not a valid address"):
            await client._transport._exchange.send("POST", address, "/")


async def test_oversized_response_is_refused(monkeypatch):
    monkeypatch.setattr("skerry.client.exchange.BODY_BYTES_MAX", 1)
    async with serving(SIZED) as (send, _):
        with pytest.raises(Unreachable, match="larger than"):
            await send()


async def test_connection_is_reused():
    async with serving(CHUNKED, SIZED, CHUNKED) as (send, connections):
        assert [await send() for _ in range(3)] == [b"{}"] * 3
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
        self.wfile.write(b'{"index": 1, "k": "heartbeat", "current": true, "name": "ci"}\n')


class Heartbeat(msgspec.Struct):
    index: int


class Other(msgspec.Struct):
    index: str


@pytest.mark.parametrize(("method", "outcome"), [("GET", "not-done"), ("POST", "unknown")])
async def test_response_is_decoded_as_the_given_type(method, outcome):
    async with Client("localhost:1", token="t") as client:
        transport = client._transport
        send = transport._exchange.send = AsyncMock(return_value=b'{"index": 1, "added_later": true}')
        assert await transport.call(method, "/v1/x", returns=Heartbeat) == Heartbeat(1)
        assert await transport.get_pages("/v1/x", "items", returns=Heartbeat) == Heartbeat(1)
        with pytest.raises(UnexpectedResponse, match=r"/v1/x succeeded, but .* `\$.index`") as caught:
            await transport.call(method, "/v1/x", returns=Other)
        with pytest.raises(UnexpectedResponse):
            await transport.get_pages("/v1/x", "items", returns=Other)
    assert (caught.value.outcome, send.await_count) == (outcome, 4)


class Setting(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    max_moves: int


class Settings(msgspec.Struct):
    by_pool: dict[str, tuple[Setting | None, ...]]


async def test_unknown_field_is_ignored_in_a_struct_that_requests_share():
    async with Client("localhost:1", token="t") as client:
        transport, expected = client._transport, Settings({"a": (Setting(1), None)})
        transport._exchange.send = AsyncMock(return_value=b'{"by_pool": {"a": [{"maxMoves": 1, "later": 2}, null]}}')
        assert await transport.call("GET", "/v1/x", returns=Settings) == expected
        assert await transport.get_pages("/v1/x", "items", returns=Settings) == expected
        with pytest.raises(UnexpectedResponse, match="later"):
            await transport.call("GET", "/v1/x", returns=Settings, strict=True)


async def test_sync_client_finds_the_cluster_and_works_inside_an_event_loop(monkeypatch, tmp_path):
    with HTTPServer(("127.0.0.1", 0), Replica) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        (tmp_path / "token").write_text("secret\n")
        address = f"127.0.0.1:{server.server_port}"
        monkeypatch.setattr("os.environ", {"SKERRY_ADDRESS": address, "SKERRY_TOKEN_FILE": str(tmp_path / "token")})
        monkeypatch.chdir(tmp_path)
        try:
            with SyncClient() as client:
                assert client.tokens.whoami().name == "ci"
                assert len(list(client.events.stream(follow=False))) == 1
            with pytest.raises(ClientMisused):
                client.cluster.status()
            with SyncClient(token="wrong") as client, pytest.raises(ApiError):
                client.cluster.status()
        finally:
            server.shutdown()
    assert "skerry-client" not in [thread.name for thread in threading.enumerate()]
