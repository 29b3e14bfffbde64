"""Start, find and stop a development cluster that runs in the background."""

from __future__ import annotations

import asyncio
import json
import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from agents.cleanup import has_sandboxer, stop_sandboxer
from agents.sandboxer.linux.network import Bridge
from cluster.runtime import linux_fds
from cluster.runtime.files import write_private
from skerry.client.discovery import read_cluster_info
from skerry.dev.control import DevControl
from skerry.dev.layout import UPLINK
from skerry.errors import DevError

START_S = 120.0
STOP_S = 60.0
POLL_S = 0.1
NON_PROGRESS_PREFIXES = ("ready:", "  ", "for other", "try:", "{", "error:", "hint:")
"""Prefixes of the supervisor's output lines that are not progress messages."""


def start_detached(directory: Path, arguments: Sequence[str], on_progress: Callable[[str], None]) -> dict[str, Any]:
    """Run ``skerry dev`` in the background, and return its ``dev.json`` once it is ready.

    Raises:
        DevError: A cluster is already running, or the new one exited or was not ready in time.
    """
    if read_cluster_info(directory):
        raise DevError(
            f"a cluster is already running in {directory}", hint=f"stop it with `skerry dev stop --dir {directory}`"
        )
    (directory / "dev.json").unlink(missing_ok=True)  # left by a killed supervisor
    directory.parent.mkdir(parents=True, exist_ok=True)
    log_file = supervisor_log(directory)
    try:
        write_private(log_file, "")  # it receives the dashboard's login URL
    except OSError as error:
        raise DevError(f"cannot create {log_file}: {error.strerror}", hint="pass another --dir") from None
    with log_file.open("ab") as log:  # rotation needs append mode
        child = subprocess.Popen(  # noqa: S603  # our own interpreter and arguments
            [sys.executable, "-P", "-m", "skerry", "dev", "--dir", str(directory), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    deadline, lines_shown = time.monotonic() + START_S, 0
    try:
        while time.monotonic() < deadline:
            lines_shown = _show_progress(log_file, lines_shown, on_progress)
            if info := read_cluster_info(directory):
                return info
            if child.poll() is not None:
                output = log_file.read_text(encoding="utf-8", errors="replace").strip()
                message, hint = _parse_error(output)
                raise DevError(f"the cluster did not start: {message}", hint=hint or f"logs: {directory / 'logs'}")
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        child.terminate()
        child.wait(STOP_S)
        raise
    child.terminate()
    raise DevError(f"the cluster was not ready within {START_S:g} s", hint=f"see {log_file} and {directory / 'logs'}")


def supervisor_log(directory: Path) -> Path:
    """Return the file that receives the output of the detached supervisor of the cluster in `directory`."""
    return directory.parent / f"{directory.name}.supervisor.log"  # users often redirect our output to DIR.log


def _parse_error(output: str) -> tuple[str, str]:
    """Extract the final error's message and hint from the supervisor's output, or else return the whole output."""
    found = re.search(r"^error: (.*) \[\S+\](?:\nhint: (.*))?\Z", output, re.DOTALL | re.MULTILINE)
    return (found[1], found[2] or "") if found else (output, "")


def _show_progress(log_file: Path, lines_shown: int, on_progress: Callable[[str], None]) -> int:
    lines = log_file.read_text(encoding="utf-8", errors="replace").splitlines()
    for line in lines[lines_shown:]:
        if not line.startswith(NON_PROGRESS_PREFIXES):
            on_progress(line)
    return len(lines)


def stop_detached(directory: Path) -> list[str]:
    """Stop the cluster in `directory` and wait for it. Return the manually started processes, which keep running.

    If the cluster's processes were killed, this stops the workloads that they left behind. That acts on the
    directory's files, so one that the user names must first pass `check_directory`.

    Raises:
        DevError: No cluster is running, or it did not stop in time.
    """
    info = read_cluster_info(directory)
    if info is None:
        # Without a plan, this is no cluster's directory, and `check_directory` has not checked where it came from.
        nodes = sorted(directory.glob("*/")) if (directory / "plan.json").exists() else []
        if any([asyncio.run(_stop_orphans(nodes)), remove_networks(directory)]):
            return []
        raise DevError(f"no cluster runs in {directory}", hint="it has stopped, or --dir names another directory")
    pid = info["supervisor"]
    pidfd = linux_fds.pidfd_open(pid)
    try:
        others = asyncio.run(DevControl(directory).stop())
        ended, _, _ = select.select([pidfd], [], [], STOP_S)
    finally:
        os.close(pidfd)
    if not ended:
        raise DevError(f"the supervisor (pid {pid}) did not exit within {STOP_S:g} s", hint="see the logs")
    left = [path.name for path in sorted(directory.glob("*/")) if path.name not in others and has_sandboxer(path)]
    if left:
        raise DevError(
            f"everything stopped except the workloads of {', '.join(left)}, whose sandboxer did not respond",
            hint="is it stopped (SIGSTOP), or its disk stuck? Then stop the cluster again",
        )
    return others


def remove_networks(directory: Path) -> bool:
    """Remove the interfaces and firewall rules that no sandboxer is left to remove. Return whether there were any.

    Raises:
        DevError: They cannot be removed.
    """
    try:
        plan = json.loads((directory / "plan.json").read_text(encoding="utf-8"))
        nodes = [node for node in (*plan["agents"], UPLINK) if not has_sandboxer(directory / node)]
    except (OSError, ValueError, KeyError):
        return False
    try:
        return sum(Bridge(plan["cluster"], node).remove() for node in nodes) > 0
    except OSError as error:
        raise DevError(f"cannot remove the cluster's network: {error}", hint="run `skerry dev stop` as root") from None


async def _stop_orphans(directories: Sequence[Path]) -> bool:
    """Stop the sandboxers and workloads that outlived their cluster, and return whether there were any."""
    return any(await asyncio.gather(*map(stop_sandboxer, directories)))
