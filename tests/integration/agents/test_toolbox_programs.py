"""The node's real BusyBox never hides a program that comes earlier in PATH."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from agents.faults.toolbox import Toolbox


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("toolbox")
    Toolbox(directory)._install()
    return directory / "bin"


@pytest.mark.parametrize("name", ["wget", "cut", "seq"])  # BusyBox starts these by exec, by fork and by a plain call
@pytest.mark.parametrize(
    "launcher",
    [
        "$NAME --help",
        "exec $NAME --help",
        "command $NAME --help",
        "timeout 5 $NAME --help",
        "env A=1 $NAME --help",
        "time setsid $NAME --help",
        "echo --help | xargs $NAME",
        r"find . -maxdepth 0 -exec $NAME --help \;",
        "echo $NAME --help | ash -e",
        "echo $NAME --help >script; chmod +x script; ./script",
    ],
)
def test_tool_runs_only_if_the_image_lacks_it(tools: Path, tmp_path: Path, launcher: str, name: str) -> None:
    def output() -> str:
        environment = {"PATH": f"{tmp_path}:{tools}", "NAME": name}
        command = [str(tools / "ash"), "-c", launcher]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=30)
        return done.stdout + done.stderr

    assert f"Usage: {name}" in output()
    (tmp_path / name).write_text("#!/bin/sh\necho from the image")
    (tmp_path / name).chmod(0o755)
    assert "from the image" in output()
