"""Ctrl-C during the system tests leaves no cluster running."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from skerry.client.discovery import read_cluster_info
from testbed.clusters.dev_cluster import COMMAND_S, CliCluster

ROOT = Path(__file__).parents[2]
SUITE = """
from testbed.clusters.dev_cluster import CliCluster

def test_interrupted(tmp_path_factory):
    CliCluster(tmp_path_factory.getbasetemp() / "dev").start("--replicas=1", "--agents=0", "--no-ui", "--no-gateway")
    raise KeyboardInterrupt
"""


def test_cluster_that_no_fixture_stops_is_stopped(tmp_path: Path) -> None:
    (tmp_path / "test_suite.py").write_text(SUITE)
    cluster = CliCluster(tmp_path / "base/dev")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.interrupts", f"--basetemp={tmp_path}/base"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    try:
        ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=COMMAND_S)
        assert f"stopping the cluster in {cluster.directory}" in ran.stderr, ran.stdout
        assert read_cluster_info(cluster.directory) is None
    finally:
        cluster.run("dev", "stop")
