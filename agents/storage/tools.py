"""Run the programs that walk directories, such as du(1)."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import suppress
from typing import Final

REAP_TIMEOUT_S: Final = 5.0
"""A killed process does not exit while it waits for a hung disk."""


async def run_tool(*command: str) -> tuple[int, bytes]:
    """Run a program, and return its exit status and output. Raises OSError if it cannot start.

    Cancellation kills the program and waits for it, so that it changes no file afterwards.
    """
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    try:
        output, _ = await process.communicate()
        return await process.wait(), output
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.kill()
        with suppress(TimeoutError):
            async with asyncio.timeout(REAP_TIMEOUT_S):
                await process.communicate()
        raise
