"""Train a policy with Q-learning, or with PPO from Stable-Baselines3."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from scheduler.features.learning.policy import state_number
from scheduler.model.features.learning import ACTIONS, Bins, Network, PolicyModel, QTable
from skerry.replay.policies import Floats
from skerry.replay.training.environment import ClusterEnv, RelativeReward

DISCOUNT: Final = 0.9
VISITS_MIN: Final = 3
"""An action that was tried less often in a state gets no value there."""
BINS: Final = (
    Bins(feature="load_in_use", edges=(0.0, 0.25, 0.45, 0.65)),
    Bins(feature="highest", edges=(0.6, 0.85)),
    Bins(feature="pending", edges=(0.0,)),
    Bins(feature="trend", edges=(0.03,)),
    Bins(feature="binpack", edges=(0.5,)),
)
_STATES: Final = math.prod(len(feature.edges) + 1 for feature in BINS)
_SWEEPS: Final = 60


def train(
    env: ClusterEnv, algorithm: str, episodes: int, seed: int, say: Callable[[str], None], digests: Sequence[str] = ()
) -> PolicyModel:
    """Train with `q-learning` or `ppo`. The same seed gives the same model.

    Raises:
        ModuleNotFoundError: PPO needs the `ml` extra.
    """
    function = (_ppo if algorithm == "ppo" else _q_learning)(env, episodes, seed, say)
    return PolicyModel(
        interval_seconds=env.description.interval_ms // 1000,
        alpha=env.alpha,
        beta=env.beta,
        trained_on=tuple(digests),
        function=function,
    )


def _q_learning(cluster: ClusterEnv, episodes: int, seed: int, say: Callable[[str], None]) -> QTable:
    """Q-learning (Watkins, 1989) in batch form: replays are slow, so every update uses all steps seen so far."""
    env, rng = RelativeReward(cluster), np.random.default_rng(seed)
    rewards, successors = np.zeros((_STATES, len(ACTIONS))), np.zeros((_STATES, len(ACTIONS), _STATES))
    values: Floats = np.full(rewards.shape, -np.inf)
    for episode in range(episodes):
        exploration = max(0.1, 1 - 1.5 * episode / episodes)
        state, done, gains = state_number(BINS, env.reset()[0]), False, []
        while not done:
            if (visits := successors[state].sum(axis=1)).min() < VISITS_MIN:
                action = rng.choice(np.flatnonzero(visits == visits.min()))
            else:
                action = rng.integers(len(ACTIONS)) if rng.random() < exploration else values[state].argmax()
            features, reward, _, done, _ = env.step(np.int64(action))
            following = state_number(BINS, features)
            rewards[state, action] += reward
            successors[state, action, following] += 1
            state = following
            gains.append(reward)
        values = _action_values(rewards, successors)
        if (episode + 1) % max(1, episodes // 10) == 0:
            say(f"episode {episode + 1} of {episodes}: reward {np.mean(gains):+.3f} against binpack")
    rows = [[round(value, 6) if value > -math.inf else None for value in row] for row in values.tolist()]
    return QTable(bins=BINS, values=tuple((a, b, c, d) for a, b, c, d in rows))


def _action_values(rewards: Floats, successors: Floats) -> Floats:
    """Repeat ``Q(s, a) = mean(reward + DISCOUNT * max Q(s'))``. Rarely tried actions get minus infinity."""
    visits, best = successors.sum(axis=2), np.zeros(_STATES)
    for _ in range(_SWEEPS):
        totals = rewards + DISCOUNT * np.einsum("san,n->sa", successors, best)
        values = np.where(visits >= VISITS_MIN, totals / np.maximum(visits, 1), -np.inf)
        best = np.nan_to_num(values.max(axis=1), neginf=0)
    return values


def _ppo(cluster: ClusterEnv, episodes: int, seed: int, say: Callable[[str], None]) -> Network:
    """Proximal policy optimisation (Schulman et al., 2017). Only the actor's weights are kept."""
    import torch
    from stable_baselines3 import PPO

    from skerry.replay.training.lstm import layer_of

    torch.set_num_threads(1)  # the replay dominates, and the network is tiny
    env = RelativeReward(cluster)
    agent = PPO(
        "MlpPolicy",
        env,
        n_steps=256,
        gamma=DISCOUNT,
        learning_rate=1e-3,
        ent_coef=0.01,
        seed=seed,
        device="cpu",
        policy_kwargs={"net_arch": [32, 32]},
    )
    say(f"training for {episodes * env.mean_steps:,} steps")
    agent.learn(episodes * env.mean_steps)
    modules = [*agent.policy.mlp_extractor.policy_net, agent.policy.action_net]
    linear = [module for module in modules if isinstance(module, torch.nn.Linear)]
    return Network(layers=tuple(layer_of(module.weight, module.bias) for module in linear))
