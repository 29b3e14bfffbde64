"""Interrupting a scenario, even repeatedly, still heals the cluster."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

from skerry.experiments.signals import INTERRUPTION, deferring_signals, run_until_interrupted


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGXCPU, signal.SIGRTMIN])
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

    with pytest.raises(KeyboardInterrupt), deferring_signals():
        run_until_interrupted(run())
    assert healed == ["all"]


def test_hangup_stays_ignored_under_nohup() -> None:
    handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with deferring_signals():
            signal.raise_signal(signal.SIGHUP)
            assert not INTERRUPTION.is_requested
    finally:
        signal.signal(signal.SIGHUP, handler)


def test_uninterrupted_run_returns_its_result() -> None:
    async def run() -> str:
        return "pass"

    assert run_until_interrupted(run()) == "pass"
