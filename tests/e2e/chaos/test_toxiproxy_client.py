"""An unmodified toxiproxy-python against `skerry dev`. tests/e2e/test_docker_actions.py has the same for Compose."""

from __future__ import annotations

from pathlib import Path

import pytest

from testbed.clusters.dev_cluster import CliCluster
from tests.support.toxiproxy_guide import follow_guide


@pytest.mark.slow
def test_lines_of_the_guide_cut_a_link(tmp_path: Path) -> None:
    cluster = CliCluster(tmp_path / "skerry-dev")
    cluster.start("--agents", "0", "--no-ui", "--no-gateway")
    try:
        follow_guide("skerry-dev", tmp_path, cluster.environment, lambda *words: cluster.run(*words).stdout)
    finally:
        cluster.run("dev", "stop")
