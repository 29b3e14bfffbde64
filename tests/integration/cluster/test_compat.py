"""Workarounds for bugs in the oldest supported Python version."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PROGRAM = """
import asyncio
from cluster.runtime.compat import patch_asyncio_timeout

patch_asyncio_timeout()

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
    """Regression: the timeout was mistaken for a cancellation, and the agent silently stopped reconnecting."""
    program = python() if callable(python) else str(python)
    ran = subprocess.run(
        [program, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )  # fmt: skip
    assert ran.stdout == "time is up\n"


CLIENT_PROGRAM = """
import asyncio
from skerry.client import Client

async def main():
    asyncio.current_task().cancel()  # leaves the count of cancellations that a failed task group leaves
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        pass
    try:
        async with asyncio.timeout(0):
            Client(["127.0.0.1:1"], token="token")
            await asyncio.sleep(10)
    except (TimeoutError, asyncio.CancelledError):
        pass  # this timeout began before the patch, so the error depends on the Python version
    try:
        async with asyncio.timeout(0):
            await asyncio.sleep(10)
    except TimeoutError:
        print("time is up")

asyncio.run(main())
"""


def test_creating_a_client_applies_the_patch_even_inside_a_timeout() -> None:
    assert subprocess.check_output([sys.executable, "-c", CLIENT_PROGRAM], text=True, timeout=60) == "time is up\n"


def test_every_program_that_starts_an_event_loop_applies_the_patch() -> None:
    folders = ("agents", "benchmarks", "chaos", "cluster", "raft", "scheduler", "skerry", "testbed", "tools")
    sources = {path: path.read_text() for folder in folders for path in (ROOT / folder).rglob("*.py")}
    starts_loop = re.compile(r"(asyncio\.run|asyncio\.Runner|uvloop\.run)\(")
    programs = [path for path, text in sources.items() if '__name__ == "__main__"' in text and starts_loop.search(text)]
    assert programs
    assert [path for path in programs if "patch_asyncio_timeout()" not in sources[path]] == []
