"""Running the packet filter's tools, on the agent's event loop."""

from __future__ import annotations

import asyncio

import pytest
import uvloop

from agents.network import host


def test_tool_that_exits_before_reading_its_script_raises_oserror(monkeypatch: pytest.MonkeyPatch) -> None:
    create = asyncio.create_subprocess_exec

    async def create_and_wait(*arguments, **options):
        process = await create(*arguments, **options)
        await process.wait()
        await process.stdin.wait_closed()
        return process

    monkeypatch.setattr(asyncio, "create_subprocess_exec", create_and_wait)
    with pytest.raises(OSError, match="false failed: exit status 1"):
        uvloop.run(host.run("false", script="rules"))


def test_tool_gets_all_of_a_large_script() -> None:
    assert uvloop.run(host.run("wc", "-c", script="x" * 5_000_000)) == "5000000\n"
