"""Stop the sandboxer and the workloads of a node whose agent has exited."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from agents.prestart.secret_files import SecretFiles
from agents.sandboxer_client import (
    OPTIONS_NAME,
    SandboxClient,
    SandboxerGone,
    SandboxerUnavailable,
    dial,
    launch,
    options_of_killed,
)
from agents.storage.experiment_disks import release_disks

HELLO_S = 10.0
"""How long a shutdown waits for a sandboxer to respond at all."""


def has_sandboxer(directory: Path) -> bool:
    """Return whether an agent's directory has a sandboxer that has not shut down. It may be hung or killed."""
    try:
        dial(directory).close()
    except ConnectionRefusedError:
        return (directory / OPTIONS_NAME).exists()
    except OSError:
        return False
    return True


async def stop_sandboxer(directory: Path) -> bool:
    """Stop an agent's sandboxer and its workloads, and remove their secret files and loop devices.

    A killed sandboxer is started again first, so that it adopts what it left behind.

    Returns:
        False if there is no sandboxer or it does not respond.
    """
    if options := options_of_killed(directory):
        await asyncio.to_thread(launch, directory, options)
    try:
        async with asyncio.timeout(HELLO_S):  # a hung sandboxer must not block the rest of the shutdown
            client = await SandboxClient.connect(directory, start_if_absent=False)
    except (SandboxerUnavailable, SandboxerGone, TimeoutError):
        return False
    else:
        with contextlib.suppress(SandboxerGone):
            await client.shutdown(stop_workloads=True)
        await client.close()
        return True
    finally:
        SecretFiles(directory).remove_except()
        await asyncio.to_thread(release_disks, directory)
