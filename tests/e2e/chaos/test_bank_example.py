"""The guide's custom operations give the documented verdicts on a real Redis."""

from __future__ import annotations

from pathlib import Path

import pytest

from testbed.clusters.isolated_cluster import isolated_cluster
from tests.support.experiments import run

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.soak]

SCENARIO = str(Path(__file__).resolve().parents[3] / "examples" / "bank" / "chaos.toml")


def test_only_atomic_transfers_pass_the_audit(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with isolated_cluster(tmp_path_factory.mktemp("bank"), "--no-gateway", agents=1) as cluster:
        broken = run(cluster, SCENARIO, tmp_path)
        control = run(cluster, SCENARIO, tmp_path, "--param", "atomic=yes")
    assert broken.failed == ("check",), broken.reasons
    assert control.verdict == "pass", control.reasons
