"""The built-in experiments give their documented results, and a correct etcd is never accused."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.clusters.isolated_cluster import IsolatedCluster
from tests.support.budget import SOAK, sample
from tests.support.captures import assert_captured
from tests.support.experiments import GALLERY, experiment_cluster, run, run_mixed
from tests.support.scenarios import load_scenario

pytestmark = [pytest.mark.root, pytest.mark.netns]

IN_CI = ["etcd-stale-reads", "postgres-write-skew", "redis-power-cut"]
ATTEMPTS = {"beanstalkd-power-cut": 4, "etcd-paused-lock": 4}
"""Experiments that can miss.

On a busy machine, beanstalkd gets too few jobs before the cut. A pause between two uses of etcd's lock does no harm.
"""
SEARCH_EXAMPLES = Path(__file__).parents[3] / "examples" / "search"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    with experiment_cluster(tmp_path_factory.mktemp("experiments"), GALLERY if SOAK else IN_CI) as running:
        yield running


@pytest.mark.parametrize("name", sample(GALLERY, IN_CI))
@pytest.mark.slow
def test_experiment_and_its_control_give_the_documented_results(
    cluster: IsolatedCluster, name: str, tmp_path: Path
) -> None:
    entry = GALLERY[name]
    for _ in range(ATTEMPTS.get(name, 1)):
        experiment = run(cluster, name, tmp_path)
        if experiment.verdict != "pass":
            break
    assert entry.is_hit(experiment), experiment.reasons
    for parameter in entry.controls:
        control = run(cluster, name, tmp_path, "--param", parameter)
        assert control.verdict == "pass", (parameter, control.reasons)
    if name == "etcd-stale-reads":
        assert_captured(Path(experiment.trace).parent, members=3)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10))
def test_default_reads_of_etcd_are_linearizable_under_mixed_partitions(
    cluster: IsolatedCluster, seed: int, tmp_path: Path
) -> None:
    result = run_mixed(cluster, seed, tmp_path)
    assert result.verdict == "pass", result.reasons


@pytest.mark.soak
@pytest.mark.parametrize("name", ["ovsdb", "seaweedfs"])
def test_searched_system_passes_its_own_scenario(cluster: IsolatedCluster, name: str, tmp_path: Path) -> None:
    result = run(cluster, str(SEARCH_EXAMPLES / name / "chaos.toml"), tmp_path)
    assert result.verdict == "pass", result.reasons


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_search_finds_the_lost_writes_of_redis(cluster: IsolatedCluster, tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "skerry",
        "chaos",
        "search",
        "redis-lost-writes",
        "--out",
        str(tmp_path / "search"),
    ]
    assert subprocess.run(command, env=cluster.environment, check=False).returncode == 1
    minimal = str(tmp_path / "search" / "minimal.toml")
    assert len(load_scenario(minimal).at) <= 3
    # Whether a schedule loses writes depends on Sentinel's timing. One that the search found did so in 2 of 5 runs.
    assert any(run(cluster, minimal, tmp_path).failed == ("no-lost-elements",) for _ in range(12))
