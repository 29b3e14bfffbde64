"""A replay as a Gymnasium environment, and the evaluation of policies in it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import gymnasium
import numpy as np
from msgspec import Struct

from scheduler.features.learning.policy import choose
from scheduler.model.features.learning import ACTIONS, FEATURES, Action, PolicyModel
from skerry.errors import UsageError
from skerry.replay.description import Description
from skerry.replay.meter import HOUR_MS, Sample
from skerry.replay.policies import Floats, Learner, Policy, rounds_on_request
from skerry.replay.simulation import Replay
from skerry.replay.workloads import Workload

ALPHA: Final = 0.1
BETA: Final = 1.0
SLOWDOWN_MAX: Final = 20.0
RESTART_MS: Final = 30_000
"""A moved allocation counts as pending for this long."""
_HOT: Final = 0.85

Chooser = Callable[[Floats], Action | None]


class ClusterEnv(gymnasium.Env[Floats, np.int64]):
    """One episode is one workload, and one step is one interval of the description. Empty nodes are powered off.

    An observation has the `FEATURES`, and an action is an index into `ACTIONS`. The reward is
    ``-alpha * latency - beta * cost``, and `info` has both terms and the number of moves:

    - `latency` is the mean slowdown: ``1 / (1 - load)`` of the node, as in an M/M/1 queue, weighted by CPU use and at
      most `SLOWDOWN_MAX`. A pending job counts with that maximum.
    - `cost` is the interval's price relative to the price of all nodes. Without prices, it is the share of nodes on.

    Example:
        >>> env = ClusterEnv(description, [monday, tuesday])
        >>> observation, info = env.reset(options={"workload": 0})  # by default they take turns
        >>> observation, reward, terminated, truncated, info = env.step(ACTIONS.index("binpack"))

    Raises:
        UsageError: The interval is longer than a day.
    """

    def __init__(
        self, description: Description, workloads: Sequence[Workload], alpha: float = ALPHA, beta: float = BETA
    ) -> None:
        if description.interval_ms > 24 * HOUR_MS:
            raise UsageError("the interval is too long to learn from", hint="set an interval of at most 24h")
        self.description, self.workloads, self.alpha, self.beta = description, workloads, alpha, beta
        self.observation_space = gymnasium.spaces.Box(-1, 1, (len(FEATURES),), np.float64)
        self.action_space = gymnasium.spaces.Discrete(len(ACTIONS))
        self.workload = -1
        """The index of the current episode's workload."""
        prices = [node.facts.price for node in description.nodes]
        self._hourly = sum(math.nan if price is None else price.per_hour for price in prices)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Floats, dict[str, Any]]:
        """Start an episode on an empty cluster with the default profile. A seed selects its workload."""
        super().reset(seed=seed)
        following = self.workload + 1 if seed is None else seed
        self.workload = (options or {}).get("workload", following % len(self.workloads))
        policy = Policy(name="learning", power_off_idle=True)
        self.replay = Replay(self.description, self.workloads[self.workload], policy)
        self._learner = Learner(rounds_on_request(self.description.interval_ms // 1000))
        return self._learner.observe(self.replay.cluster, self.replay.observe()), {}

    def step(self, action: np.int64 | int | None) -> tuple[Floats, float, bool, bool, dict[str, Any]]:
        """Act, or with None do nothing, and advance one interval. The end of the workload truncates the episode."""
        replay = self.replay
        self._learner.act(replay.cluster, None if action is None else ACTIONS[action])
        sample = replay.step()
        seen = replay.observe()
        latency, cost = self._latency(sample, seen.node_cpu, seen.cpu_capacity), self._cost(sample)
        info = {"latency": latency, "cost": cost, "moves": sample.moves}
        reward = -self.alpha * latency - self.beta * cost
        return self._learner.observe(replay.cluster, seen), reward, False, replay.done, info

    def _latency(self, sample: Sample, served: Floats, capacity: Floats) -> float:
        slowdowns = 1 / np.maximum(1 - served / capacity, 1 / SLOWDOWN_MAX)
        running = float(np.average(slowdowns, weights=served)) if served.any() else 1.0
        waiting = sample.pending_jobs + sample.moves * RESTART_MS / sample.length_ms
        share = min(1.0, waiting / max(1.0, sample.pending_jobs + len(self.replay.cluster.running)))
        return share * SLOWDOWN_MAX + (1 - share) * running

    def _cost(self, sample: Sample) -> float:
        if self._hourly > 0:
            return sample.cost * HOUR_MS / sample.length_ms / self._hourly
        return sample.nodes_on / len(self.description.nodes)


class Score(Struct, frozen=True):
    """A policy's means per step over all workloads, its moves per workload, and how often it chose each action."""

    policy: str
    reward: float
    latency: float
    cost: float
    moves: float
    actions: dict[str, int]
    rewards: list[float]
    """The mean for each workload."""


def _after_binpack(action: Action, features: Floats) -> Action:
    return action if features[FEATURES.index("binpack")] else "binpack"


def _threshold(features: Floats) -> Action:
    return _after_binpack("rebalance" if features[FEATURES.index("highest")] > _HOT else "scale", features)


SIMPLE: Final[Mapping[str, Chooser]] = {
    "spread": lambda _: "spread",
    "binpack": lambda _: "binpack",
    "spread+rebalance": lambda _: "rebalance",
    "spread+scale": lambda _: "scale",
    "binpack+rebalance": partial(_after_binpack, "rebalance"),
    "binpack+scale": partial(_after_binpack, "scale"),
    "threshold": _threshold,
}
"""The policies to beat, starting with the default profile."""


def chooser(model: PolicyModel) -> Chooser:
    """Return the function with which the leader would choose."""
    return lambda features: choose(model, features)[0]


def play(env: ClusterEnv, workload: int, policy: Chooser) -> list[dict[str, Any]]:
    """Run one episode. Return each step's `info`, with its `reward` and `action`."""
    features, steps, done = env.reset(options={"workload": workload})[0], [], False
    while not done:
        action = policy(features)
        features, reward, _, done, info = env.step(None if action is None else ACTIONS.index(action))
        steps.append({**info, "reward": reward, "action": action or "none"})
    return steps


def evaluate(env: ClusterEnv, name: str, policy: Chooser) -> Score:
    """Run a policy on every workload of the environment."""
    episodes = [play(env, workload, policy) for workload in range(len(env.workloads))]
    steps = [step for episode in episodes for step in episode]
    reward, latency, cost = (float(np.mean([step[key] for step in steps])) for key in ("reward", "latency", "cost"))
    actions = {action: sum(step["action"] == action for step in steps) for action in (*ACTIONS, "none")}
    rewards = [float(np.mean([step["reward"] for step in episode])) for episode in episodes]
    return Score(name, reward, latency, cost, sum(step["moves"] for step in steps) / len(episodes), actions, rewards)


class RelativeReward(gymnasium.Wrapper[Floats, np.int64, Floats, np.int64]):
    """Subtract the reward that `binpack` gets in the same step of the same workload. For training only.

    The load changes the reward far more than an action does. The subtracted term does not depend on the actions, so it
    removes noise and leaves the best policy as it is (Mao et al., "Variance Reduction for Reinforcement Learning in
    Input-Driven Environments", ICLR 2019).
    """

    def __init__(self, env: ClusterEnv) -> None:
        super().__init__(env)
        self._cluster = env
        self._baselines = [
            [step["reward"] for step in play(env, workload, SIMPLE["binpack"])]
            for workload in range(len(env.workloads))
        ]

    def step(self, action: np.int64) -> tuple[Floats, float, bool, bool, dict[str, Any]]:
        """Like `ClusterEnv.step`."""
        features, reward, terminated, truncated, info = self._cluster.step(action)
        baseline = self._baselines[self._cluster.workload]
        reward -= baseline[min(len(self._cluster.replay.samples), len(baseline)) - 1]
        return features, reward, terminated, truncated, info

    @property
    def mean_steps(self) -> int:
        """The usual length of an episode."""
        return math.ceil(np.mean([len(baseline) for baseline in self._baselines]))
