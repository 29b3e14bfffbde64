"""Training with PyTorch: run by `make test-ml`.

The stored arrays must compute what PyTorch computed, and a trained network must steer a real cluster.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
import stable_baselines3
import torch
from click.testing import CliRunner

from scheduler.features.learning.policy import choose
from scheduler.model.features.learning import ACTIONS, FEATURES, LstmModel
from scheduler.usage.forecast import History
from scheduler.usage.lstm import changes_ahead, forecast_with
from skerry.cli.capacity.policy import policy
from skerry.replay.training.environment import ClusterEnv
from skerry.replay.training.lstm import layer_of
from skerry.replay.training.training import train
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until
from tests.support.training import CLUSTER, services


def test_exported_ppo_network_chooses_what_the_agent_chooses(monkeypatch: pytest.MonkeyPatch) -> None:
    agents, learn = [], stable_baselines3.PPO.learn
    monkeypatch.setattr(stable_baselines3.PPO, "learn", lambda agent, steps: agents.append(learn(agent, steps)))
    env = ClusterEnv(CLUSTER, [services(0.1, 0.1)])
    model = train(env, "ppo", 256, 0, print)
    assert choose(model, env.reset()[0])[0] == "binpack"
    for features in np.random.default_rng(0).uniform(-1, 1, (100, len(FEATURES))):
        assert choose(model, features)[0] == ACTIONS[agents[0].predict(features, deterministic=True)[0]]


def train_ppo(directory: Path, percents: Sequence[int], steps: int, episodes: int) -> str:
    """Train on a workload for each of `percents`, in which four services use that much of a core each."""
    directory.mkdir()
    description, model = directory / "cluster.toml", str(directory / "ppo.json")
    description.write_text('[[nodes]]\ncount = 2\ncpu = 4\nmemory = "8Gi"\n')
    header = "vm," + ",".join(f"t{step}" for step in range(steps))
    workloads = [directory / f"{percent}.csv" for percent in percents]
    for file, percent in zip(workloads, percents, strict=True):
        file.write_text("\n".join([header, *(str(vm) + f",{percent}" * steps for vm in range(4))]))
    options = ["--cluster", str(description), "--algorithm", "ppo", "--episodes", str(episodes), "--out", model]
    assert CliRunner().invoke(policy, ["train", *map(str, workloads), *options], catch_exceptions=False).exit_code == 0
    return model


@pytest.mark.timeout(900)
def test_ppo_policies_move_and_place_allocations_only_when_active(tmp_path: Path) -> None:
    # Packing from the start would overload a node under the high load, so this policy must wait and consolidate.
    consolidating = train_ppo(tmp_path / "mixed", percents=(5, 95), steps=6, episodes=400)
    packing = train_ppo(tmp_path / "quiet", percents=(5,), steps=2, episodes=256)
    cluster = CliCluster(tmp_path / "cluster")

    def shows(text: str) -> None:
        print(until(lambda: cluster.run("policy", "show").stdout, text, accept=lambda shown: text in shown))

    def submit(name: str) -> None:
        (tmp_path / "job.json").write_text(json.dumps({"name": name, "command": ["/bin/sleep", "900"], "replicas": 4}))
        cluster.json("run", str(tmp_path / "job.json"), "--wait")

    def per_node(name: str) -> list[int]:
        allocations = cluster.json("job", "show", name)["allocations"]
        return sorted(
            Counter(allocation["node"] for allocation in allocations if allocation["state"] == "running").values()
        )

    cluster.start("--agents", "2", "--agent-cpu", "4", "--no-ui", "--no-gateway")
    try:
        rounds = ("--manual", "--strategy", "balance", "--strategy", "consolidate")
        cluster.json("pool", "rebalancing", "default", *rounds, "--window", "5", "--cooldown", "1", "--min-age", "0")
        cluster.json("policy", "deploy", consolidating, "--interval", "2")
        submit("moved")
        shows("scale: would move 2")
        assert per_node("moved") == [2, 2]
        cluster.json("policy", "mode", "active")
        until(lambda: per_node("moved"), "one node is empty", accept=lambda counts: counts == [4])
        shows("1 idle node(s) can be powered off")
        assert "(learned policy)" in cluster.run("explain", "moved").stdout
        cluster.json("stop", "moved")

        cluster.json("policy", "deploy", packing, "--interval", "2")
        shows("would select the profile binpack")
        submit("spread")
        assert per_node("spread") == [2, 2]
        cluster.json("stop", "spread")
        cluster.json("policy", "mode", "active")
        shows("selected the profile binpack")
        submit("packed")
        assert per_node("packed") == [4]
        assert "the learned policy selected binpack" in cluster.run("explain", "packed").stdout
        assert "FAIL" not in cluster.run("trace", "check", str(cluster.directory / "trace")).stdout
    finally:
        cluster.json("dev", "stop")


def test_numpy_lstm_matches_pytorch() -> None:
    lstm, head, inputs = torch.nn.LSTM(5, 4, batch_first=True), torch.nn.Linear(4, 2), torch.randn(7, 6, 5)
    gates = layer_of(torch.hstack([lstm.weight_ih_l0, lstm.weight_hh_l0]), lstm.bias_ih_l0 + lstm.bias_hh_l0)
    model = LstmModel(
        step_seconds=1, periods=(9,), window=6, scale=1, gates=gates, head=layer_of(head.weight, head.bias)
    )
    expected = head(lstm(inputs)[0][:, -1]).detach().numpy()
    assert changes_ahead(model, inputs.double().numpy()) == pytest.approx(expected, abs=1e-4)


def test_trained_lstm_forecasts_values_that_it_has_not_seen(tmp_path: Path) -> None:
    load, out = [100 + 50 * math.sin(step * math.pi / 6) for step in range(403)], tmp_path / "lstm.json"
    (tmp_path / "load.csv").write_text("load\n" + "\n".join(map(str, load[:300])))
    arguments = [
        "train-forecast",
        str(tmp_path / "load.csv"),
        "--column",
        "load",
        "--updates",
        "200",
        "--out",
        str(out),
    ]
    CliRunner().invoke(policy, arguments, catch_exceptions=False)
    found = forecast_with(out.read_bytes(), "lstm", History(300_000, 0, tuple(load[:400])), 3)
    assert found.usable
    assert found.values == pytest.approx(load[400:], rel=0.03)
