"""Train a policy with Q-learning, evaluate it on another day, and let it change the profile of a real cluster."""

from __future__ import annotations

import json
import time
from pathlib import Path

from testbed.clusters.dev_cluster import CliCluster


def test_trained_policy_changes_the_profile_only_after_shadow_mode(tmp_path: Path) -> None:
    description, model = str(tmp_path / "cluster.toml"), str(tmp_path / "policy.json")
    Path(description).write_text('[[nodes]]\ncount = 4\ncpu = 4\nmemory = "8Gi"\n')
    monday, tuesday = str(tmp_path / "monday.csv"), str(tmp_path / "tuesday.csv")
    for day, percent in ((monday, 20), (tuesday, 25)):
        Path(day).write_text("vm,t0,t1\n" + "".join(f"{vm},{percent},{percent}\n" for vm in range(4)))
    cluster = CliCluster(tmp_path / "cluster")
    trained = cluster.run("policy", "train", monday, "--cluster", description, "--episodes", "16", "--out", model)
    assert trained.returncode == 0, trained.stderr
    assert "was trained on" in cluster.run("policy", "evaluate", model, monday, "--cluster", description).stderr
    assert "better than spread" in cluster.run("policy", "evaluate", model, tuesday, "--cluster", description).stdout

    def shows(text: str) -> str:
        deadline = time.monotonic() + 120
        while text not in (shown := cluster.run("policy", "show").stdout):
            assert time.monotonic() < deadline, shown
            time.sleep(0.5)
        return shown

    cluster.start("--replicas", "1", "--agents", "2")
    try:
        cluster.json("policy", "deploy", model, "--interval", "1")
        assert "profile  spread" in shows("would select the profile binpack")
        cluster.json("policy", "mode", "active")
        assert "profile  binpack" in shows("selected the profile binpack")

        (tmp_path / "job.json").write_text(json.dumps({"name": "web", "command": ["/bin/sleep", "600"], "replicas": 2}))
        cluster.json("run", str(tmp_path / "job.json"))
        assert len({allocation["node"] for allocation in cluster.json("job", "show", "web")["allocations"]}) == 1
        assert "the learned policy selected binpack: 0% of the nodes" in cluster.run("explain", "web").stdout
        assert "learned policy chose binpack: selected" in cluster.run("events").stdout
    finally:
        cluster.json("dev", "stop")
