"""The supervisor of one Compose container: ``python -m skerry.dev.container replica|agent [ARGUMENT…]``.

It runs one replica or agent, and lets holders of its token kill, restart and pause it. Faults therefore need
no access to Docker. If the process exits for any other reason, the supervisor exits with its code.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from cluster.faults.fault_file import path_beside
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.dev.child_process import LINE_BYTES_MAX, Child, ProcessTable, serve_requests
from skerry.dev.machine import Machine

GRACE_S = 60.0
"""Longer than Compose's `stop_grace_period`, so that Docker decides when to give up."""
CONNECTIONS_MAX = 64
LAST_REPLY_S = 0.2


async def supervise(child: Child, listen: tuple[str, int], token: str, trace: Path | None) -> int:
    """Run `child` until it exits by itself or a signal stops it, and return the exit code."""
    stopping, changed = asyncio.Event(), asyncio.Event()
    connections: set[asyncio.StreamWriter] = set()

    def on_change(description: str) -> None:
        sys.stderr.write(f"supervisor: {description}\n")
        changed.set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(connections) >= CONNECTIONS_MAX:
            writer.close()
            return
        connections.add(writer)
        try:
            await serve_requests(table.handle, token, reader, writer)
        finally:
            connections.remove(writer)

    async def watch() -> None:
        while child.running or child.awaits_restart or child.exited_on_disk_fault:
            changed.clear()
            await (child.wait() if child.running else changed.wait())
        if connections:  # a heal that started the process should get to report that it has exited
            await asyncio.sleep(LAST_REPLY_S)
        stopping.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    table = ProcessTable({child.name: child}, trace, on_change)
    await child.start()
    watching = asyncio.create_task(watch())
    try:
        with contextlib.closing(await asyncio.start_server(serve, *listen, limit=LINE_BYTES_MAX)):
            await stopping.wait()
    finally:
        watching.cancel()
        await table.close()
        await child.terminate(GRACE_S)
    code = 0 if child.awaits_restart else await child.wait()
    return code if code >= 0 else 128 - code


def main(arguments: Sequence[str], environment: Mapping[str, str]) -> int | str:
    """Supervise ``skerry ARGUMENTS``, configured by the process's own variables. Return an exit code or an error."""
    try:
        name = environment[f"SKERRY_{arguments[0].upper()}_ID"]
        host, _, port = environment["SUPERVISOR_LISTEN"].rpartition(":")
        listen = host, int(port)
        token = Path(environment["SUPERVISOR_TOKEN_FILE"]).read_text(encoding="utf-8").strip()
    except (LookupError, ValueError, OSError) as error:
        return f"the supervisor needs a role, its ID, SUPERVISOR_LISTEN=HOST:PORT and SUPERVISOR_TOKEN_FILE: {error!r}"
    if not token:
        return "the supervisor's token is empty"
    trace = Path(directory) if (directory := environment.get("SKERRY_TRACE_DIR")) else None
    data_dir = environment.get(f"SKERRY_{arguments[0].upper()}_DATA_DIR")
    machine = Machine(path_beside(data_dir) if data_dir else "")
    child = Child(name, arguments, None, dict(environment), reports_ready=True, machine=machine)
    return asyncio.run(supervise(child, listen, token, trace))


if __name__ == "__main__":
    patch_asyncio_timeout()
    sys.exit(main(sys.argv[1:], os.environ))
