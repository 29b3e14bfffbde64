"""A pytest plugin that stops the development clusters that an interrupted run has left behind.

A detached cluster has a session of its own, so Ctrl-C does not reach it. Its fixture may not stop it either: the signal
can arrive before the fixture's ``try``, and xdist kills a worker that needs more than ten seconds to clean up.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

STOP_S = 100


def stop_clusters(root: Path) -> None:
    """Stop every cluster below `root`, and the workloads of those whose supervisor was killed."""
    for directory, folders, files in os.walk(root):
        if "plan.json" in files and "dev.json" in files:
            folders.clear()
            print(f"\nstopping the cluster in {directory}", file=sys.stderr)
            command = [sys.executable, "-m", "skerry", "dev", "stop", "--dir", directory]
            # In a session of its own, it also survives a second Ctrl-C.
            subprocess.run(command, stdout=subprocess.DEVNULL, timeout=STOP_S, start_new_session=True)


@pytest.hookimpl(wrapper=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> Iterator[None]:
    try:
        return (yield)  # this runs the fixtures' own clean-up, and ends the workers
    finally:
        if exitstatus == pytest.ExitCode.INTERRUPTED and not hasattr(session.config, "workerinput"):
            stop_clusters(session.config._tmp_path_factory.getbasetemp())
