"""Importing Skerry leaves the interpreter as it was. Patches and tuning need an explicit call."""

from __future__ import annotations

import subprocess
import sys

import pytest

CHANGES = """
import asyncio, gc, logging, os, signal, sys, threading

def observe():
    return {
        "asyncio.timeout": dict(vars(asyncio.Timeout)),
        "loop-policy": asyncio.get_event_loop_policy(),
        "environment": dict(os.environ),
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "logging": list(logging.root.handlers),
        "signals": [signal.getsignal(number) for number in signal.Signals],
        "threads": threading.active_count(),
    }

before = observe()
exec(sys.argv[1])
print(*(name for name, value in observe().items() if value != before[name]))
"""


def words_printed_by(program: str, *arguments: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", program, *arguments], text=True).split()


@pytest.mark.parametrize("package", ["cluster", "cluster.faults", "raft", "scheduler", "chaos", "skerry"])
def test_package_imports_no_other_module(package: str) -> None:
    """The sandboxer imports `cluster.faults.fault_file`, and must stay small."""
    program = f"import sys; before = set(sys.modules); import {package}; print(*set(sys.modules) - before)"
    assert set(words_printed_by(program)) == {package, package.partition(".")[0]}


def test_importing_the_programs_changes_no_global_state() -> None:
    modules = (
        "skerry.__main__, skerry.cli.main, skerry.client, scheduler.server.main, agents.agent, chaos.simulation.world"
    )
    assert words_printed_by(CHANGES, f"import {modules}") == []


def test_changed_global_state_is_detected() -> None:
    assert words_printed_by(CHANGES, "gc.freeze()") == ["gc"]
