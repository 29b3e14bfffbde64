"""Training with PyTorch: run by `make test-ml`. The stored arrays must compute what PyTorch computed."""

from __future__ import annotations

import math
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
from skerry.cli.optimise.policy import policy
from skerry.lab.training.environment import ClusterEnv
from skerry.lab.training.lstm import layer_of
from skerry.lab.training.training import train
from tests.unit.skerry.lab.training.test_environment import CLUSTER, services


def test_exported_ppo_network_chooses_what_the_agent_chooses(monkeypatch: pytest.MonkeyPatch) -> None:
    agents, learn = [], stable_baselines3.PPO.learn
    monkeypatch.setattr(stable_baselines3.PPO, "learn", lambda agent, steps: agents.append(learn(agent, steps)))
    env = ClusterEnv(CLUSTER, [services(0.1, 0.1)])
    model = train(env, "ppo", 256, 0, print)
    assert choose(model, env.reset()[0])[0] == "binpack"
    for features in np.random.default_rng(0).uniform(-1, 1, (100, len(FEATURES))):
        assert choose(model, features)[0] == ACTIONS[agents[0].predict(features, deterministic=True)[0]]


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
