"""Which directory, and so which node, the container of an extra agent takes."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[3] / "docker/entrypoint"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[], list[str]]]:
    """Start a container that runs until the test ends, and return its node and its directory's name."""
    programs = tmp_path / "bin"
    programs.mkdir()
    agent = 'echo "$SKERRY_AGENT_ID" "$(basename "${SKERRY_AGENT_DATA_DIR%/agent}")"; exec cat'
    for name, script in {"python": agent, "ln": ""}.items():  # the real `ln` would write to /run
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    (tmp_path / "data").mkdir()
    environment = {"PATH": f"{programs}:{os.defpath}", "HOSTNAME": "0c0ffee", "SHARED_DATA_DIR": f"{tmp_path}/data"}
    with contextlib.ExitStack() as stack:

        def start() -> list[str]:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            container = subprocess.Popen([SCRIPT, "skerry", "agent"], env=environment, text=True, **pipes)
            return stack.enter_context(container).stdout.readline().split()

        yield start


def leave_directory(data: Path, name: str, started_s: int) -> Path:
    lock = data / name / "agent/agent.lock"
    lock.parent.mkdir(parents=True)
    lock.touch()
    os.utime(lock, (started_s, started_s))
    return lock


def test_containers_take_the_numbered_directories_in_order(start, tmp_path: Path) -> None:
    leave_directory(tmp_path / "data", "agent-2", 1)
    assert [start(), start(), start()] == [[f"agent-{number}"] * 2 for number in (1, 2, 3)]


def test_nodes_of_0_3_0_come_back_newest_first_unless_they_still_run(start, tmp_path: Path) -> None:
    leave_directory(tmp_path / "data", "1a", 100)
    leave_directory(tmp_path / "data", "2b", 200)
    with leave_directory(tmp_path / "data", "3c", 300).open() as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        assert start() == ["agent-2b", "2b"]
    assert [start(), start(), start()] == [["agent-3c", "3c"], ["agent-1a", "1a"], ["agent-1", "agent-1"]]
