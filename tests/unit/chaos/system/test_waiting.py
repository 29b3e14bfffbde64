"""Long waits say what they wait for."""

from __future__ import annotations

import asyncio

from chaos.system import waiting


async def test_only_a_long_wait_is_announced(monkeypatch):
    monkeypatch.setattr(waiting, "PROGRESS_S", 0)
    said = asyncio.Queue()
    with waiting.announcing_wait(said.put_nowait, "nothing"):
        pass
    with waiting.announcing_wait(said.put_nowait, "a leader"):
        assert await said.get() == "waiting for a leader"
