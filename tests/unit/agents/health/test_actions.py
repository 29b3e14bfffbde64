"""Probe actions against real servers. Every read token can see the reason for a failure."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from grpclib.health.check import ServiceStatus
from grpclib.health.service import OVERALL, Health
from grpclib.health.v1.health_pb2 import HealthCheckResponse
from grpclib.server import Server

from agents.health import actions
from agents.prestart.checks import Checks
from scheduler.model.containers.task import GrpcAction, HttpGetAction, HttpHeader


@pytest.mark.parametrize("response", [b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n", b"malformed\r\n\r\n"])
async def test_failure_leaves_out_the_query(response: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    monkeypatch.setattr(actions, "decode_checks", lambda _: SimpleNamespace(confidential=False))
    record: Any = SimpleNamespace(checks=None, address="127.0.0.1")
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        action = HttpGetAction(port=server.sockets[0].getsockname()[1], path="/health?token=canary")
        failure = await actions.run_action(record, record, action)
    assert "/health" in failure
    assert "canary" not in failure


@pytest.mark.parametrize(
    ("location", "network", "expected", "requests"),
    [
        ("up", "bridge", "", 2),
        ("/down?canary", "bridge", "GET / returned 500 after a redirect", 2),
        ("/", "bridge", "GET / redirects more than 10 times", 11),
        ("http://127.0.0.1:{other}/down", "bridge", "returned 500", 2),
        ("http://127.0.0.1:{other}/down", "host, declared", "returned 500", 2),
        ("http://127.0.0.1:{other}/up", "host", "not in the job's ports", 1),
        ("/down", "host", "returned 500", 2),
        ("http://localhost:{other}/down", "bridge", "", 1),
        ("//127.0.0.1@localhost:{other}/down", "bridge", "", 1),
        ("ftp://127.0.0.1:{other}/up", "bridge", "another protocol", 1),
        ("", "bridge", "", 1),
    ],
)
async def test_redirects_are_followed_only_within_the_workload(
    location: str, network: str, expected: str, requests: int
) -> None:
    seen = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append(await reader.readuntil(b"\r\n\r\n"))
        status = {b"/": 302, b"/up": 200}.get(seen[-1].split()[1], 500)
        writer.write(f"HTTP/1.1 {status} X\r\nLocation: {location.format(other=other)}\r\n\r\n".encode())
        writer.close()

    async with (
        await asyncio.start_server(serve, "127.0.0.1", 0) as first,
        await asyncio.start_server(serve, "127.0.0.1", 0) as second,
    ):
        port, other = (server.sockets[0].getsockname()[1] for server in (first, second))
        checks = msgspec.json.encode(Checks(ports={"other": other} if "declared" in network else {})).decode()
        record: Any = SimpleNamespace(checks=checks, address="127.0.0.1" if network == "bridge" else "")
        action = HttpGetAction(port=port, http_headers=(HttpHeader("Host", "shop"),))
        failure = await actions.run_action(record, record, action)
    assert (expected in failure, bool(failure), len(seen)) == (True, bool(expected), requests)
    assert "canary" not in failure
    assert (b"Host: shop" in seen[-1]) == (requests == 1 or "//" not in location)


async def grpc_failure(port: int, service: str = "") -> str:
    record: Any = SimpleNamespace(checks="", address="127.0.0.1")
    async with asyncio.timeout(20):
        return await actions.run_action(record, record, GrpcAction(port, service))


class HugeHealth(Health):
    async def Check(self, stream: Any) -> None:
        response = HealthCheckResponse(status=HealthCheckResponse.SERVING)
        response.MergeFromString(b"\x10\x01" * 500_000)  # unknown fields, which a client skips
        await stream.send_message(response)


@pytest.mark.parametrize(
    ("kind", "serving", "service", "expected"),
    [
        (Health, True, "", ""),
        (Health, False, "", "gRPC health check returned NOT_SERVING"),
        (Health, True, "absent", "gRPC health check failed with NOT_FOUND"),
        (HugeHealth, True, "", "no valid gRPC response"),
    ],
)
async def test_grpc_probe_passes_only_for_serving(kind: Any, serving: bool, service: str, expected: str) -> None:
    status = ServiceStatus()
    status.set(serving)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        async with Server([kind({OVERALL: [status]})]) as server:
            await server.start(sock=listener)
            assert (await grpc_failure(port, service)).removeprefix(f"port {port}: ") == expected
    assert await grpc_failure(port) == f"port {port}: connection refused"


@pytest.mark.parametrize("response", [b"", b"HTTP/1.1 400 canary\r\n\r\n", b"\0\0\0\xee\0\0\0\0\0"])
async def test_grpc_probe_of_another_protocol_fails(response: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"SM\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert await grpc_failure(port) == f"port {port}: no valid gRPC response"
