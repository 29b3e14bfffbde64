"""An experiment with settings and a deliberate bug runs on a temporary cluster of real processes."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.trace.reader import read_trace

pytestmark = pytest.mark.root

SCENARIO = """
name = "own-cluster"
duration = "2s"
cluster.agents = 1
settings.agent.cpu = "3"
load = { rate = "6/s", reads = "6/s", locks = 1, timeout = "10s", files = ["job.toml"], sides.all = "replicas" }
expect = { always = ["linearizable", "locks-linearizable"], eventually.all-placed = "30s" }
"""


@pytest.mark.slow
def test_settings_and_breaks_reach_a_temporary_cluster(tmp_path: Path) -> None:
    (tmp_path / "scenario.toml").write_text(SCENARIO)
    (tmp_path / "job.toml").write_text('name = "once"\nkind = "batch"\ncommand = ["/bin/true"]')
    command = [
        sys.executable,
        "-m",
        "skerry",
        "chaos",
        "run",
        "scenario.toml",
        "--break",
        "wrong-joint-quorum",
        "-o",
        "json",
    ]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=180, check=False)
    result = json.loads(ran.stdout)
    assert (ran.returncode, result["reasons"]) == (0, [])
    assert result["metrics"]["submit_to_running_p50_ms"] > 0
    (directory,) = (tmp_path / "runs").iterdir()
    assert (directory / "report.html").exists()
    trace = read_trace(directory)
    assert {event.get("capacity")["cpu_millicores"] for event in trace.kind("node")} == {3000}
    assert {event.n for event in trace.kind("meta") if event.get("breaks") == ["wrong-joint-quorum"]} == {
        "n1",
        "n2",
        "n3",
    }
    (home,) = re.findall(r"temporary cluster in (\S+)", ran.stderr)
    assert not Path(home).exists()
