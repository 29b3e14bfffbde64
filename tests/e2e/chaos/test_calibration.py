"""Buggy variants of the calibration store fail, and correct ones pass."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from benchmarks.calibration.run import RUNS_PER_CLUSTER, Score, calibration_cluster, run_variant
from benchmarks.calibration.variants import VARIANTS
from testbed.clusters.dev_cluster import CliCluster
from tests.support.budget import sample

pytestmark = [pytest.mark.root, pytest.mark.netns]

LOAD_NS = 4e9
IN_CI = (
    "recovery-replays-twice",
    "crash-in-long-load",
    "half-of-writes-fail",
    "long-replay",
    "slow-gossip",
    "needs-setup",
    "queue-duplicates",
    "lease-revoked",
    "lock-unfenced",
    "one-shard-forgets",
    "counts-twice",
)
IN_GATE = ("queue-duplicates",)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Iterator[CliCluster]]:
    """The cluster for each run. The sample shares one, and a soak run replaces it regularly."""

    def rotate() -> Generator[CliCluster, None, None]:
        while True:
            with calibration_cluster(tmp_path_factory.mktemp("calibration")) as cluster:
                for _ in range(RUNS_PER_CLUSTER):
                    yield cluster

    with contextlib.closing(rotate()) as rotation:
        yield rotation


@pytest.mark.parametrize("name", sample(VARIANTS, IN_CI, in_gate=IN_GATE))
def test_verdict_matches_the_ground_truth(name: str, clusters: Iterator[CliCluster], tmp_path: Path) -> None:
    outcome = run_variant(VARIANTS[name], next(clusters), tmp_path)
    assert outcome.score == Score.RIGHT, str(outcome)
    result = json.loads((tmp_path / "run" / "result.json").read_bytes())
    metrics = result["metrics"]
    if name == "one-shard-forgets":
        assert metrics["client_writes_lost"] > 0
        history = map(json.loads, (tmp_path / "run" / "history.jsonl").read_text().splitlines())
        adds = [op for op in history if op["f"] == "add" and op["type"] != "invoke" and 0 <= op["time"] < LOAD_NS]
        acknowledged_pct = 100 * sum(op["type"] == "ok" for op in adds) // len(adds)
        assert metrics["client_availability_pct"] < acknowledged_pct
    if name in ("crash-in-long-load", "long-crash-loop"):
        assert (result["ended_by"], result["interrupted"]) == ("no-crash", False)
        assert "ended early" in (tmp_path / "run" / "report.html").read_text()
    if name == "long-replay":
        assert result["slowest_member"] == "store.2"
        assert metrics["client_recovery_ms"] == metrics["client_recovery_ms.store.2"]
        assert metrics["client_recovery_ms"] > metrics["client_recovery_ms.store.0"]
