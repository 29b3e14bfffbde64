"""Workarounds for bugs in the oldest supported Python version."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PROGRAM = """
import asyncio
import cluster

async def fails():
    await asyncio.sleep(0.001)
    raise ValueError

async def main():
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(fails())
    except* ValueError:
        pass
    try:
        async with asyncio.timeout(0.001):
            await asyncio.sleep(10)
    except TimeoutError:
        print("time is up")
    except asyncio.CancelledError:
        print("cancelled by nobody")

asyncio.run(main())
"""


def python_3_11_2() -> str:
    """Debian 12's own interpreter, which the virtual machine's tests need as well."""
    program = "/usr/bin/python3.11"
    if not Path(program).exists():
        pytest.skip("no /usr/bin/python3.11 here")
    return program


@pytest.mark.parametrize("python", [sys.executable, python_3_11_2], ids=["this", "system"])
def test_timeout_after_a_failed_task_group_raises_timeout_error(python: object) -> None:
    """Taken for a cancellation, it ended an agent's dialling for good, without a word."""
    program = python() if callable(python) else str(python)
    ran = subprocess.run(
        [program, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )  # fmt: skip
    assert ran.stdout == "time is up\n"
