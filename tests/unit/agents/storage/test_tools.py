"""A cancelled tool leaves no process behind."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from agents.storage.tools import run_tool


async def test_cancelled_tool_has_exited_when_its_caller_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    create, started = asyncio.create_subprocess_exec, []

    async def create_and_cancel(*command: str, **options: Any) -> asyncio.subprocess.Process:
        started.append(await create(*command, **options))
        running.cancel()
        return started[0]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", create_and_cancel)
    running = asyncio.create_task(run_tool("sleep", "60"))
    with pytest.raises(asyncio.CancelledError):
        await running
    assert started[0].returncode is not None
    assert started[0].stdout.at_eof()
