"""``docker/skerry`` answers requests for help while the cluster is not running."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "docker/skerry"
WITH_IMAGE = 'case $1 in run) echo "docker $*" ;; esac'
WITHOUT_IMAGE = '[ "$1" != image ]'
STOPPED = "exit 1"


@pytest.mark.parametrize(
    ("docker", "arguments", "status", "output"),
    [
        (WITH_IMAGE, "--help", 0, "--entrypoint skerry skerry:local --help"),
        (WITH_IMAGE, "chaos run -h", 0, "--entrypoint skerry skerry:local chaos run -h"),
        (WITH_IMAGE, "exec --help", 0, "--entrypoint skerry skerry:local exec --help"),
        (WITH_IMAGE, "--version", 0, "--entrypoint skerry skerry:local --version"),
        (WITH_IMAGE, "exec web ls --help", 4, "is not running"),
        (WITH_IMAGE, "lock run a -- ls --help", 4, "is not running"),
        (WITH_IMAGE, "status", 4, "is not running"),
        (WITHOUT_IMAGE, "--help", 0, "docker compose up -d"),
        (WITHOUT_IMAGE, "", 0, "Usage: docker/skerry"),
        (WITHOUT_IMAGE, "--version", 4, "no image skerry:local"),
        (STOPPED, "--help", 0, "Usage: docker/skerry"),
        (STOPPED, "status", 4, "Docker does not respond"),
    ],
)
def test_help_needs_no_cluster(docker: str, arguments: str, status: int, output: str, tmp_path: Path) -> None:
    (tmp_path / "docker").write_text(f"#!/bin/sh\n{docker}\n")
    (tmp_path / "docker").chmod(0o700)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    finished = subprocess.run([SCRIPT, *arguments.split()], env=environment, capture_output=True, text=True, timeout=30)
    assert finished.returncode == status
    assert output in (finished.stderr if status else finished.stdout)
