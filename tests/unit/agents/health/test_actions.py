"""The reason for a failed probe, which every read token can see, does not repeat the query of its path."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agents.health import actions
from scheduler.model.task import HttpGetAction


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
