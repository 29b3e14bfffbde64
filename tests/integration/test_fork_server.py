"""A forked command behaves like one in a new interpreter."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.clusters.dev_cluster import COMMAND_S
from testbed.clusters.fork_server import run_skerry


@pytest.mark.parametrize("command", ["convert map.yaml", "convert -", "status"])
def test_output_and_exit_code_are_the_same(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    stdin = "{apiVersion: v1, kind: ConfigMap, metadata: {name: colours}, data: {first: écru}}"
    Path("map.yaml").write_text(stdin)
    environment = os.environ | {"SKERRY_DIR": str(tmp_path / "absent")}
    forked = run_skerry(command.split(), environment, stdin=stdin, timeout_s=COMMAND_S)
    started = subprocess.run(
        [sys.executable, "-m", "skerry", *command.split()], env=environment, input=stdin, capture_output=True, text=True
    )
    assert "Usage:" not in started.stderr
    assert (forked.returncode, forked.stdout, forked.stderr) == (started.returncode, started.stdout, started.stderr)


def test_command_that_takes_too_long_raises() -> None:
    with pytest.raises(subprocess.TimeoutExpired):
        run_skerry(["sim", "--compare=0"], os.environ, timeout_s=0.1)
