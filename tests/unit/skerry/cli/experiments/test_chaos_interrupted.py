"""Interrupting a scenario, even repeatedly, still heals the cluster."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

from skerry.experiments.runs import run_with_cleanup


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM])
def test_repeated_signals_do_not_prevent_healing(first: signal.Signals) -> None:
    healed = []

    async def run() -> None:
        try:
            os.kill(os.getpid(), first)
            await asyncio.Event().wait()
        finally:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGINT):
                await asyncio.to_thread(os.kill, os.getpid(), number)
            healed.append("all")

    with pytest.raises(KeyboardInterrupt):
        run_with_cleanup(run(), print)
    assert healed == ["all"]


def test_uninterrupted_run_returns_its_result() -> None:
    async def run() -> str:
        return "pass"

    assert run_with_cleanup(run(), print) == "pass"
