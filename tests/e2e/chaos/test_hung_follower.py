"""A real follower whose disk hangs loses its shard."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.scenario.results import read_result


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_shard_moves_and_jobs_are_placed_while_the_disk_hangs(tmp_path: Path) -> None:
    out = tmp_path / "run"
    command = [sys.executable, "-m", "skerry", "chaos", "run", "hung-follower", "--temporary", f"--out={out}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    result = read_result(out)
    assert result.verdict == "pass", done.stdout + done.stderr
    assert result.sometimes["shard-moved"]
