"""The Gymnasium environment, Q-learning, and a trained policy in a replay."""

from __future__ import annotations

import msgspec
import pytest
from gymnasium.utils.env_checker import check_env

from scheduler.model.features.learning import ACTIONS, FEATURES
from skerry.errors import BadReplayInput
from skerry.replay.description import read_description
from skerry.replay.policies import Policy
from skerry.replay.simulation import Replay
from skerry.replay.training.environment import SIMPLE, SLOWDOWN_MAX, ClusterEnv, chooser, evaluate
from skerry.replay.training.training import train
from tests.support.models import always
from tests.support.training import CLUSTER, services


def test_environment_passes_gymnasiums_checks() -> None:
    check_env(ClusterEnv(CLUSTER, [services(0.1, 0.2, 0.3), services(0.5, 0.5, 0.5)]), skip_render_check=True)


@pytest.mark.parametrize(("action", "latency", "cost"), [("spread", 1 / 0.875, 1), ("binpack", 2, 0.25)])
def test_reward_weighs_latency_and_cost(action: str, latency: float, cost: float) -> None:
    env = ClusterEnv(CLUSTER, [services(0.125)], alpha=2, beta=3)
    env.reset()
    _, reward, _, truncated, _ = env.step(ACTIONS.index(action))
    assert (reward, truncated) == (pytest.approx(-2 * latency - 3 * cost), True)


def test_pending_jobs_count_with_the_worst_latency() -> None:
    env = ClusterEnv(CLUSTER, [services(0, count=32)])
    env.reset()
    features, *_, info = env.step(0)
    assert (features[FEATURES.index("pending")], info["latency"]) == (1, (SLOWDOWN_MAX + 1) / 2)


def test_observations_do_not_depend_on_the_future() -> None:
    def seen(*usage: float) -> list[list[float]]:
        env = ClusterEnv(CLUSTER, [services(*usage)])
        return [env.reset()[0].tolist(), *(env.step(3)[0].tolist() for _ in usage)]

    calm, surge = seen(0.1, 0.1, 0.1, 0.1), seen(0.1, 0.1, 0.1, 0.9)
    assert calm[:4] == surge[:4]
    assert calm[4] != surge[4]


def test_scale_empties_nodes_and_rebalance_relieves_them() -> None:
    light, heavy = (ClusterEnv(CLUSTER, [services(*[usage] * 6)]) for usage in (0.1, 0.3))
    assert evaluate(light, "", SIMPLE["spread+scale"]).cost < evaluate(light, "", SIMPLE["spread"]).cost
    assert evaluate(heavy, "", SIMPLE["binpack+rebalance"]).latency < evaluate(heavy, "", SIMPLE["binpack"]).latency


@pytest.mark.parametrize(("usage", "best", "worst"), [(0.1, "binpack", "spread"), (0.6, "spread", "binpack")])
def test_q_learning_finds_the_better_profile_and_a_replay_follows_it(usage: float, best: str, worst: str) -> None:
    model = train(ClusterEnv(CLUSTER, [services(usage, usage)]), "q-learning", 16, 0, lambda _: None)
    unseen = services(1.1 * usage, usage)
    env = ClusterEnv(CLUSTER, [unseen])
    learned = evaluate(env, "", chooser(model))
    assert learned.reward == evaluate(env, "", SIMPLE[best]).reward > evaluate(env, "", SIMPLE[worst]).reward
    replay = Replay(CLUSTER, unseen, Policy(name="x", learned=model, power_off_idle=True)).run()
    assert replay.samples[-1].nodes_on == 4 * learned.cost


def test_cluster_file_names_a_model(tmp_path) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text('[[nodes]]\ncpu = 1\nmemory = "1Gi"\n[[policies]]\nname = "x"\nlearned = "policy.json"\n')
    with pytest.raises(BadReplayInput, match=r"policy\.json cannot be read"):
        read_description(file)
    (tmp_path / "policy.json").write_bytes(msgspec.json.encode(always("scale")))
    assert read_description(file).policies[0].learned == always("scale")
